//! Nodes compare their configurations with all defaults written out. During an upgrade the other node may
//! have other defaults: here are those of releases whose log has version 3, so that a pair whose files are
//! equal stays one. Releases with version 4 have today's.

use super::schema::ClusterSection;

/// The log version of the releases with these defaults.
pub const LOG_VERSION: u16 = 3;

/// Values by the names of their lines.
#[derive(Debug, Clone, Default)]
pub struct Defaults(Vec<(String, &'static str)>);

impl Defaults {
    /// What such a release takes for what `section` leaves out.
    pub fn of(section: &ClusterSection) -> Defaults {
        let mut defaults = vec![("cluster.tcp.max_rto_us".to_owned(), "60000000")];
        if section.tcp.msl_ms.is_none() {
            defaults.push(("cluster.tcp.msl_us".to_owned(), "30000000"));
        }
        let uses_default_timeout = |service: &&super::schema::ServiceSection| {
            service.kind == "http" && service.idle_timeout_s.is_none()
        };
        defaults.extend(
            section.services.iter().filter(uses_default_timeout).map(|service| {
                (format!("cluster.service[{}].idle_timeout_us", service.name), "null")
            }),
        );
        Defaults(defaults)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), *value))
    }
}
