//! The effective settings by name, including the defaults, so that two measurements can be compared.
//!
//! They come from the validated configuration, whose types hide credentials, and never from the file's text.

use std::collections::BTreeMap;

use controlplane::Manifest;
use serde_json::json;

use super::NodeConfig;

/// The manifest keeps the first release's names of the commit rules.
const RULES: [(&str, &str); 3] = [("swmu", "all"), ("quorum", "majority"), ("swfr", "early")];

impl NodeConfig {
    /// Returns the settings that all nodes share.
    pub fn shared_settings(&self) -> BTreeMap<String, String> {
        let mut cluster = json!(self.cluster);
        if let Some(keys) = cluster.as_object_mut() {
            keys.remove("secret");
        }

        let mut settings =
            by_name(&json!({ "cluster": cluster, "register": self.register.common() }));
        let is_rule = |key: &str| key == "cluster.commit.rule" || key.ends_with("].commit");
        for (_, value) in settings.iter_mut().filter(|(key, _)| is_rule(key)) {
            if let Some((_, name)) = RULES.iter().find(|(alias, _)| alias == value) {
                *value = (*name).to_owned();
            }
        }
        settings
    }

    /// Returns the settings of this node and the profiles of its ports.
    pub fn local_settings(&self) -> BTreeMap<String, String> {
        let profiles = &self.profiles;
        let mut settings = by_name(&json!({ "node": self.node, "profile": profiles.lan }));
        for (index, profile) in profiles.iter().enumerate().filter(|(_, own)| **own != profiles.lan)
        {
            settings.extend(by_name(&json!({ format!("port[{index}].profile"): profile })));
        }

        let is_descriptive = |key: &str| {
            ["profile.description", "profile.pci_ids", "profile.burst_size"]
                .iter()
                .any(|part| key.contains(part))
        };
        settings.retain(|key, _| !is_descriptive(key));
        settings.insert("profile.name".into(), profiles.lan.display_name().into());
        settings.insert("node.burst_size".into(), self.burst_size().to_string());
        settings
    }
}

fn by_name(settings: &serde_json::Value) -> BTreeMap<String, String> {
    let manifest = Manifest::from_settings(settings);
    let pairs = manifest.text().lines().filter_map(|line| line.split_once(" = "));
    let set = pairs.filter(|(_, value)| *value != "null");
    set.map(|(key, value)| (key.to_owned(), value.trim_matches('"').to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use crate::testing::{GOOD, read, with};

    #[test]
    fn settings_have_the_defaults_but_no_credentials() {
        let pool = "[[cluster.service]]\nname = 'db'\nkind = 'relay'\nport = 1\npool = 'db'\n\
            [[cluster.pool]]\nname = 'db'\nbackend = [{ name = 'a', address = '10.77.0.9:1' }]\n\
            check = 'expect'\ncheck_send = 'AUTH hunter2'\ncheck_expect = 'OK'\n";
        let file = GOOD.replace("cores = [0]", "claim = ['/bin/claim', 'hunter2']") + pool;
        let config = read(&file).unwrap();
        let (shared, local) = (config.shared_settings(), config.local_settings());

        assert_eq!(shared["cluster.commit.rule"], "all");
        assert_eq!(shared["cluster.service[db].commit"], "all");
        assert_eq!((&*local["node.burst_size"], &*local["profile.idle.coalesce_us"]), ("32", "20"));
        let text = format!("{shared:?}{local:?}");
        assert!(!text.contains("hunter2") && !text.contains("secret"), "{text}");
    }

    #[test]
    fn burst_size_is_limited_to_what_a_worker_can_hold() {
        let config = |frames| with("cores = [0]", &format!("burst_size = {frames}"));
        assert_eq!(config(4).unwrap().local_settings()["node.burst_size"], "4");
        for frames in [0, 33] {
            assert!(config(frames).unwrap_err().to_string().contains("node.burst_size"));
        }
    }
}
