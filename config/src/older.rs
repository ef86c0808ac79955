//! The defaults of releases with log version 3. Nodes compare their configurations with all defaults filled in, so
//! during an upgrade these values are needed for identical files to still compare equal. Releases with log version 4
//! use the current defaults.

use super::schema::ClusterSection;

/// The log version of the releases with these defaults.
pub const LOG_VERSION: u16 = 3;

#[derive(Debug, Clone, Default)]
pub struct Defaults(Vec<(String, &'static str)>);

impl Defaults {
    /// Returns the older defaults for the settings that `section` omits.
    pub fn of(section: &ClusterSection) -> Defaults {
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
        Defaults(defaults)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), *value))
    }
}
