//! Interprets the nodes' statuses, which may come from any release.

use serde::Deserialize;
use serde_json::Value;

use crate::result::NodeResult;

/// The output of `holdfast status --json`.
#[derive(Debug, Deserialize)]
pub struct Status {
    pub node: String,
    role: String,
    in_sync: Option<bool>,
    details: Value,
}

impl Status {
    /// Returns false for a primary that has no backup in sync.
    pub fn is_protected(&self) -> bool {
        self.role != "primary" || self.in_sync != Some(false)
    }

    /// Returns the parts of a run's result that come from the statuses before and after it.
    pub fn since(&self, earlier: &Status) -> NodeResult {
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let packets = self.packets().zip(earlier.packets());
        let kept_view = self.details["member"]["epoch"] == earlier.details["member"]["epoch"];
        NodeResult {
            name: self.node.clone(),
            role: self.role.clone(),
            driver: text(&self.details["ports"][0]["driver"]),
            version: text(&self.details["version"]),
            build: text(&self.details["build"]),
            detection_timeout_ms: self.details["detection_timeout_ms"].as_u64(),
            stayed_in_sync: Some(kept_view && self.is_protected()),
            packets: packets.and_then(|(now, before)| now.checked_sub(before)),
            ..NodeResult::default()
        }
    }

    fn packets(&self) -> Option<u64> {
        let workers = self.details["workers"].as_array()?.iter();
        workers.map(|worker| worker["counters"]["lan_rx_frames"].as_u64()).sum()
    }

    /// Returns the node that this one takes for the primary of a group.
    fn primary(&self, group: usize) -> Option<&str> {
        match self.details["groups"].as_array() {
            Some(groups) => groups.get(group)?["member"]["primary"].as_str(),
            None if self.role == "primary" => Some(&self.node),
            None => self.details["member"]["primary"].as_str(),
        }
    }
}

/// Checks that the primary of a group has changed, and describes the change. `after` lacks the nodes that no longer
/// respond.
pub fn verify_takeover(before: &[Status], after: &[Status]) -> Result<String, String> {
    let groups = before.iter().filter_map(|status| status.details["groups"].as_array());
    let groups = groups.map(Vec::len).max().unwrap_or(1);

    let mut problem =
        "cannot verify the failover, because no --node knows the primary; add a --node \
        for each node"
            .to_owned();
    for group in 0..groups {
        let Some(old) = before.iter().find_map(|status| status.primary(group)) else { continue };
        let named: Vec<&str> = after.iter().filter_map(|status| status.primary(group)).collect();
        if named.contains(&old) {
            problem = format!("node {old} is still the primary; make the command stop that node");
        } else if let Some(new) = named.first() {
            return Ok(format!("node {new} took over from node {old}"));
        } else if before.iter().any(|status| status.node == old) {
            return Ok(format!("node {old} is no longer the primary"));
        }
    }
    Err(problem)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn status(node: &str, primary: &str) -> Status {
        let role = if node == primary { "primary" } else { "backup" };
        let details = json!({ "member": { "primary": primary } });
        Status { node: node.into(), role: role.into(), in_sync: Some(true), details }
    }

    #[test]
    fn failover_needs_a_new_primary() {
        let pair = [status("a", "a"), status("b", "a")];
        let took_over = Ok("node b took over from node a".to_owned());
        assert_eq!(verify_takeover(&pair, &[status("b", "b")]), took_over);
        assert_eq!(verify_takeover(&pair, &[status("a", "b"), status("b", "b")]), took_over);
        assert_eq!(verify_takeover(&pair[1..], &[status("b", "b")]), took_over);
        assert!(verify_takeover(&pair[..1], &[]).is_ok());

        assert!(verify_takeover(&pair, &pair[..1]).unwrap_err().contains("a is still"));
        assert!(verify_takeover(&pair, &pair[1..]).unwrap_err().contains("a is still"));
        assert!(verify_takeover(&pair[1..], &[]).unwrap_err().contains("cannot verify"));
    }

    #[test]
    fn takeover_of_one_group_is_enough() {
        let grouped = |primaries: [&str; 2]| {
            let groups = primaries.map(|primary| json!({ "member": { "primary": primary } }));
            [Status { details: json!({ "groups": groups }), ..status("a", "a") }]
        };
        assert!(verify_takeover(&grouped(["a", "b"]), &grouped(["a", "a"])).is_ok());
        assert!(verify_takeover(&grouped(["a", "b"]), &grouped(["a", "b"])).is_err());
    }
}
