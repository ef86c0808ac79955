//! Marks a view with the cluster that it belongs to, because two clusters can have the same name and prefix.
//!
//! A cluster has no permanent identifier: an operator can change its secret, its VIPs or its nodes' addresses, and can
//! copy any of them into another cluster's file. A view is therefore another cluster's if two of the three differ.

use std::net::IpAddr;

use controlplane::View;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Owner {
    /// A fingerprint of the cluster's secret.
    pub secret: String,
    pub vips: Vec<IpAddr>,
    pub nodes: Vec<IpAddr>,
}

#[derive(Deserialize)]
struct Marked {
    owner: Owner,
}

impl Owner {
    /// Returns the value of the key for `view`.
    #[must_use]
    pub fn value_of(&self, view: &View) -> Vec<u8> {
        let mut value: serde_json::Value =
            serde_json::from_str(&view.to_json()).expect("a view is valid JSON");
        value["owner"] = serde_json::json!(self);
        value.to_string().into_bytes()
    }

    /// Returns the other cluster that has written `value`, if any. Release 0.7.0 and manual repairs leave no mark.
    #[must_use]
    pub fn other_in(&self, value: &[u8]) -> Option<Owner> {
        let Marked { owner } = serde_json::from_slice(value).ok()?;
        let overlaps =
            |own: &[IpAddr], theirs: &[IpAddr]| own.iter().any(|one| theirs.contains(one));
        let matches = [
            self.secret == owner.secret,
            overlaps(&self.vips, &owner.vips),
            overlaps(&self.nodes, &owner.nodes),
        ];
        let is_own = *self == owner || matches.into_iter().filter(|is_same| *is_same).count() >= 2;
        (!is_own).then_some(owner)
    }

    pub(crate) fn describe(&self) -> String {
        let vips = Vec::from_iter(self.vips.iter().map(IpAddr::to_string));
        format!("the cluster that serves {}", vips.join(" and "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(secret: &str, vip: u8, nodes: [u8; 2]) -> Owner {
        let address = |host| IpAddr::from([192, 0, 2, host]);
        Owner { secret: secret.into(), vips: vec![address(vip)], nodes: nodes.map(address).into() }
    }

    #[test]
    fn view_is_foreign_once_two_marks_differ() {
        let value = owner("s", 100, [1, 2]).value_of(&View::default());
        assert_eq!(View::from_json(&value).unwrap(), View::default());

        for changed in [owner("t", 100, [1, 3]), owner("s", 101, [1, 2]), owner("s", 100, [3, 4])] {
            assert_eq!(changed.other_in(&value), None, "{changed:?}");
        }
        for other in [owner("t", 101, [1, 2]), owner("s", 101, [3, 4]), owner("t", 100, [3, 4])] {
            assert_eq!(other.other_in(&value), Some(owner("s", 100, [1, 2])), "{other:?}");
            assert_eq!(other.other_in(View::default().to_json().as_bytes()), None);
        }
    }
}
