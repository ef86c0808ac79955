//! Formats a node's groups, one per line.

use admin::{GroupStatus, Status};

use crate::output::text::{self, Table};

/// Renders a table of each group's primary and in-sync set. Returns an empty string if there is only one group.
pub fn render(status: &Status) -> String {
    if status.groups.is_empty() {
        return String::new();
    }
    let headings = ["group", "role", "primary", "home", "in sync", "epoch", "connections"];
    let mut table = Table::with_headings(&headings);
    for group in &status.groups {
        let member = &group.member;
        let name = |node: &Option<String>| text::printable(node.as_deref().unwrap_or("none"));
        let in_sync = if group.is_healthy() { member.in_sync.join(", ") } else { "NO".into() };
        table.row([
            group.group.to_string(),
            role(group),
            name(&member.primary),
            name(&member.home),
            text::printable(&in_sync),
            member.epoch.to_string(),
            text::if_known(member.state.holds_service(), text::count(group.connections)),
        ]);
    }
    format!("\n{}", table.render(0))
}

fn role(GroupStatus { member, .. }: &GroupStatus) -> String {
    if member.standby {
        return "standby".into();
    }
    format!("{:?}{}", member.state, if member.drained { ", drained" } else { "" }).to_lowercase()
}

#[cfg(test)]
mod tests {
    use serde_json::{json, to_value};

    use super::*;
    use crate::commands::status::{summary::Summary, testing};

    #[test]
    fn each_group_has_a_table_row_and_a_json_entry() {
        let mut status = testing::two_groups();
        status.groups[0].member.pair_in_sync = false;
        let words = render(&status).split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(words.ends_with("0 backup b b NO 7 4 1 primary a a a, b 7 4"), "{words}");
        let json = to_value(Summary::new(&status)).unwrap();
        let served = json!({
            "group": 1, "role": "primary", "primary": "a", "home": "a", "in_sync": true, "epoch": 7,
            "connections": 4,
        });
        assert_eq!((&json["groups"][1], &json["serving"]), (&served, &json!(true)));
    }

    #[test]
    fn single_group_is_not_shown() {
        let status = testing::primary();
        assert_eq!(render(&status), "");
        assert!(!to_value(Summary::new(&status)).unwrap().to_string().contains("group"));
    }
}
