//! The defaults of older releases. Nodes compare their configurations with all defaults filled in, so during an upgrade
//! these values are needed for identical files to still compare equal.

use controlplane::LogFormat;

use super::schema::ClusterSection;

/// The last log version of each series of releases with the same defaults, in ascending order.
pub const LOG_VERSIONS: [u16; 2] = [3, 6];
/// The log format of the last release whose relays did not size their buffers automatically.
pub const LAST_WITH_FIXED_BUFFERS: LogFormat = LogFormat { version: 7, revision: 1 };

/// Manifest keys and their values.
type Values = Vec<(String, &'static str)>;

/// The defaults that changed after each of the [`LOG_VERSIONS`].
#[derive(Debug, Clone, Default)]
pub struct Defaults([Values; LOG_VERSIONS.len()]);

impl Defaults {
    /// Returns the older defaults for the settings that `section` omits.
    pub fn of(section: &ClusterSection) -> Defaults {
        Defaults([until_log_3(section), until_log_6(section)])
    }

    /// Returns the values that a release with this log version uses.
    pub fn at(&self, log_version: u16) -> impl Iterator<Item = (&str, &str)> {
        let changes = LOG_VERSIONS.into_iter().zip(&self.0);
        let later = changes.filter(move |(last, _)| log_version <= *last);
        later.flat_map(|(_, values)| values).map(|(name, value)| (name.as_str(), *value))
    }
}

fn until_log_3(section: &ClusterSection) -> Values {
    let mut defaults = vec![("cluster.tcp.max_rto_us".to_owned(), "60000000")];
    if section.tcp.msl_ms.is_none() {
        defaults.push(("cluster.tcp.msl_us".to_owned(), "30000000"));
    }
    let uses_default_timeout = |service: &&super::schema::ServiceSection| {
        service.kind == "http" && service.idle_timeout_s.is_none()
    };
    for service in section.services.iter().filter(uses_default_timeout) {
        defaults.push((format!("cluster.service[{}].idle_timeout_us", service.name), "null"));
    }
    defaults
}

fn until_log_6(section: &ClusterSection) -> Values {
    let pools = section.pools.iter().filter(|pool| pool.standby_release.is_none());
    let release = pools.map(|pool| {
        (format!("cluster.pool_options.{}.standby.waits_for_both", pool.name), "false")
    });
    // The `http` service did not accept its second protocol, `http/1.0`.
    let services = section.services.iter().filter(|service| service.tls_alpn.is_none());
    let alpn = services.map(|service| (format!("cluster.tls.{}.alpn[1]", service.name), ""));
    release.chain(alpn).collect()
}
