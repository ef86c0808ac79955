//! `cluster.size`, which selects the defaults of the keys that size a cluster.
//!
//! The default of an absent key cannot grow, because the nodes compare their settings during an
//! upgrade. The size itself is not compared, so it is equivalent to writing out its values.

use engine::settings::ServiceSettings;

use crate::checker::Checker;
use crate::schema::ServiceSection;

/// Four times the number of handshakes that a large forwarding service accepts without SYN cookies.
const LARGE_BACKLOG: u32 = 100_000;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Size {
    #[default]
    Small,
    Large,
}

impl Size {
    pub(crate) fn parse(word: Option<&str>, check: &mut Checker) -> Size {
        let choices = [("small", Size::Small), ("large", Size::Large)];
        word.and_then(|word| check.choice("cluster.size", word, &choices)).unwrap_or_default()
    }

    /// Returns the default of `cluster.shards`.
    #[must_use]
    pub fn shards(self) -> u16 {
        match self {
            Size::Small => 4,
            Size::Large => 16,
        }
    }

    pub(crate) fn max_connections(self) -> u32 {
        match self {
            Size::Small => 20_000,
            Size::Large => 150_000,
        }
    }

    /// Raises the defaults of a forwarding service so that a reconnect storm does not start SYN
    /// cookies, whose clients can only be relayed. `connections` is the cluster's limit.
    pub(crate) fn allow_storms(
        self,
        service: &mut ServiceSettings,
        section: &ServiceSection,
        connections: u32,
    ) {
        if self == Size::Small {
            return;
        }

        if section.backlog.is_none() {
            // Half-open connections count toward the limits, which a SYN flood must not exhaust.
            let limit = connections.min(service.limits.max_connections.unwrap_or(u32::MAX));
            service.backlog = limit.clamp(service.backlog, LARGE_BACKLOG);
        }
        if section.syn_cookies_above.is_none() {
            service.cookies_above = service.backlog / 4;
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::changes::{self, Effect};
    use crate::testing::{in_host_mode, read};
    use crate::{ConfigError, NodeConfig};

    const LARGE: &str = "size = 'large'";

    fn file(cluster: &str, service: &str, forward: bool) -> Result<NodeConfig, ConfigError> {
        let text = in_host_mode()
            .replace("[cluster]", &format!("[cluster]\n{cluster}"))
            .replace("[[cluster.pool]]", &format!("{service}\n[[cluster.pool]]"))
            .replace("[node]", &format!("forward = {forward}\n[node]"));
        read(&text)
    }

    #[test]
    fn size_is_equivalent_to_its_values() {
        let manifest = |cluster, service, forward| {
            file(cluster, service, forward).unwrap().manifest().text().to_owned()
        };
        let cluster = "shards = 16\nmax_connections = 150000";
        let service = "backlog = 100000\nsyn_cookies_above = 25000";
        assert_eq!(manifest(LARGE, "", true), manifest(cluster, service, true));
        assert_eq!(manifest(LARGE, "", false), manifest(cluster, "", false));

        let cluster = "size = 'large'\nshards = 4\nmax_connections = 20000";
        let service = "backlog = 4096\nsyn_cookies_above = 1024";
        assert_eq!(manifest("", "", true), manifest(cluster, service, true));
    }

    #[test]
    fn cookies_start_before_a_flood_reaches_a_connection_limit() {
        let threshold = |cluster, service| {
            file(cluster, service, true).unwrap().cluster.services[0].cookies_above
        };
        assert_eq!(threshold(LARGE, "max_connections = 8000"), 2000);
        assert_eq!(threshold("size = 'large'\nmax_connections = 12000", ""), 3000);
    }

    #[test]
    fn only_a_change_of_shards_needs_a_stop() {
        let effect = |old, new| {
            let [old, new] = [old, new].map(|cluster| file(cluster, "", true).unwrap());
            changes::between(&old, &new).iter().map(|change| change.effect).max()
        };
        let million = "size = 'large'\nmax_connections = 1000000";
        assert_eq!(effect(LARGE, million), Some(Effect::Switchover));
        assert_eq!(effect("", "size = 'large'\nshards = 4"), Some(Effect::Switchover));
        assert_eq!(effect("", LARGE), Some(Effect::Stop));
    }

    #[test]
    fn forwarded_client_counts_once_in_the_cluster_limit() {
        assert!(file("", "max_connections = 20000", true).is_ok());
        let error = file("", "max_connections = 20001", true).unwrap_err().to_string();
        assert!(error.contains("at most 20000") && !error.contains("two conn"), "{error}");
    }
}
