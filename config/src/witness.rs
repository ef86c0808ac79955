//! Parses and validates `witness.toml`.

use std::path::Path;

use super::{
    ConfigError, Log,
    checker::Checker,
    deserialize, read_file,
    register::{self, Raft},
    schema::WitnessFile,
    types::Secret,
    validate,
};

/// A validated `witness.toml`.
#[derive(Debug, Clone)]
pub struct WitnessConfig {
    pub cluster: String,
    pub secret: Secret,
    pub raft: Raft,
    pub log: Log,
}

impl WitnessConfig {
    /// Returns the keys that differ in `new`, other than the log level and the addresses of the other voters.
    pub fn keys_that_need_a_restart(&self, new: &Self) -> impl Iterator<Item = &'static str> {
        let names = |it: &Self| Vec::from_iter(it.raft.others.iter().map(|(name, _)| name.clone()));
        let keys = [
            ("cluster.name", self.cluster != new.cluster),
            ("cluster.secret", self.secret.derive("comparison") != new.secret.derive("comparison")),
            ("witness.name", self.raft.name != new.raft.name),
            ("register.voters", self.raft.address != new.raft.address || names(self) != names(new)),
            ("register.folder", self.raft.directory != new.raft.directory),
            ("log.format", self.log.format != new.log.format),
        ];
        keys.into_iter().filter_map(|(key, differs)| differs.then_some(key))
    }
}

/// Reads and validates the file at `path`.
///
/// # Errors
/// Fails in the same cases as [`super::load`].
pub fn load(path: &Path) -> Result<WitnessConfig, ConfigError> {
    parse(&read_file(path)?, path)
}

/// Returns whether the file at `path` is meant for a witness, even if it has invalid settings.
#[must_use]
pub fn is_witness_file(path: &Path) -> bool {
    let table = read_file(path).ok().and_then(|text| strict_toml::to_table(&text).ok());
    table.is_some_and(|table| table.contains_key("witness") && !table.contains_key("node"))
}

/// Like [`load`], but parses `text`.
pub fn parse(text: &str, path: &Path) -> Result<WitnessConfig, ConfigError> {
    let (file, lines) = deserialize::<WitnessFile>(text, path)?;
    let base = path.parent().unwrap_or(Path::new(""));
    let mut check = Checker::default();
    let cluster = check.name("cluster.name", &file.cluster.name);
    let secret = crate::cluster::secret(&file.cluster.secret, &mut check);
    let name = check.name("witness.name", &file.witness.name);
    let raft_only = [("raft", ())];
    let kind = check.choice("register.kind", &file.register.kind, &raft_only);
    let raft = kind
        .and_then(|()| register::raft(&file.register, &name, Some(name.clone()), base, &mut check));
    let log = validate::log(&file.log, &mut check);
    match (secret, raft, log) {
        (Some(secret), Some(raft), Some(log)) if check.problems.is_empty() => {
            Ok(WitnessConfig { cluster, secret, raft, log })
        }
        _ => Err(ConfigError::invalid(path, &lines, check.problems)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"
[cluster]
name = "lab"
secret = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff"

[register]
kind = "raft"
voters = { a = "10.79.0.1:7500", b = "10.79.0.2:7500", w = "10.79.0.3:7500" }

[witness]
name = "w"
"#;

    fn read(text: &str) -> Result<WitnessConfig, ConfigError> {
        parse(text, Path::new("/etc/holdfast/witness.toml"))
    }

    #[test]
    fn parses_own_address_and_both_nodes() {
        let config = read(GOOD).unwrap();
        assert_eq!(config.raft.address, "10.79.0.3:7500".parse().unwrap());
        assert_eq!(config.raft.directory, Path::new("/var/lib/holdfast/w"));
        let nodes: Vec<&str> = config.raft.others.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(nodes, ["a", "b"]);
    }

    #[test]
    fn invalid_settings_are_reported() {
        for (old, new, expected) in [
            ("name = \"w\"", "name = \"x\"", "does not include this voter"),
            ("kind = \"raft\"", "kind = \"pair\"", "expected \"raft\""),
            ("secret = \"00", "secret = \"", "64 hexadecimal digits"),
        ] {
            let message = read(&GOOD.replacen(old, new, 1)).unwrap_err().to_string();
            assert!(message.contains(expected), "{message}");
        }
    }
}
