//! Validates a `[register]` of kind `etcd`: its endpoints, credentials and key.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use ::etcd::{Endpoint, Identity, Login, Owner, Tls, thread::Setup};
use strict_toml::read_text;

use crate::NodeConfig;
use crate::checker::Checker;
use crate::schema::RegisterSection;

/// The default key prefix, which all clusters share.
const PREFIX: &str = "/holdfast";
/// The default request timeout, in milliseconds.
const TIMEOUT_MS: u32 = 1_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Etcd {
    pub endpoints: Vec<Endpoint>,
    /// The etcd key that holds this cluster's view.
    pub key: String,
    pub login: Option<Login>,
    pub password_file: Option<PathBuf>,
    pub tls: Option<Tls>,
    pub timeout: Duration,
}

impl Etcd {
    /// Returns the settings for the register thread of the node with this configuration.
    pub fn setup(&self, config: &NodeConfig) -> Setup {
        let own = config.node.lan.addresses.iter().map(|own| own.address);
        let owner = Owner {
            secret: config.cluster.secret.fingerprint(),
            vips: config.cluster.vips.iter().map(|vip| vip.address).collect(),
            nodes: own.chain(config.peers.iter().map(|peer| peer.lan)).collect(),
        };

        let Etcd { endpoints, key, login, tls, timeout, .. } = self.clone();
        Setup { endpoints, key, owner, login, tls, timeout }
    }
}

/// Reports any etcd keys that are set for another kind of register.
pub fn reject_keys(section: &RegisterSection, check: &mut Checker) {
    let given = [
        ("register.endpoints", !section.endpoints.is_empty()),
        ("register.prefix", section.prefix.is_some()),
        ("register.user", section.user.is_some()),
        ("register.password_file", section.password_file.is_some()),
        ("register.ca_file", section.ca_file.is_some()),
        ("register.cert_file", section.cert_file.is_some()),
        ("register.key_file", section.key_file.is_some()),
        ("register.timeout_ms", section.timeout_ms.is_some()),
    ];
    for (key, _) in given.into_iter().filter(|(_, is_given)| *is_given) {
        let message = format!("is set, but register.kind is \"{}\"", section.kind);
        check.fail(key, message, "remove it, or set register.kind = \"etcd\"");
    }
}

pub fn etcd(
    section: &RegisterSection,
    cluster: &str,
    base: &Path,
    check: &mut Checker,
) -> Option<Etcd> {
    let hint = "remove it, or set register.kind = \"pair\"; etcd does not need fencing";
    check.require(section.fence.is_empty(), "register.fence", "is set", hint);
    let hint = "remove it, or set register.kind = \"raft\"; etcd does not use voters";
    check.require(section.voters.is_empty(), "register.voters", "is set", hint);
    let hint = "expected the members of one etcd cluster, e.g. \
                endpoints = [\"https://10.0.0.5:2379\", \"https://10.0.0.6:2379\"]";
    check.require(!section.endpoints.is_empty(), "register.endpoints", "is missing", hint);
    let expected = "https:// or http://, a host and a port, e.g. \"https://10.0.0.5:2379\"";
    let endpoints: Option<Vec<Endpoint>> = section
        .endpoints
        .iter()
        .map(|text| check.parse("register.endpoints", text, expected))
        .collect();
    let prefix = section.prefix.as_deref().unwrap_or(PREFIX);
    let is_valid = prefix.starts_with('/') && !prefix.ends_with('/') && prefix.len() <= 256;
    let hint = "expected a path such as \"/holdfast\", without a trailing slash";
    check.require(is_valid, "register.prefix", format!("invalid prefix \"{prefix}\""), hint);
    let key = format!("{prefix}/{cluster}/view");
    let timeout_ms = section.timeout_ms.unwrap_or(TIMEOUT_MS);
    let timeout_ms = check.range("register.timeout_ms", timeout_ms, 50, 60_000);
    let timeout = Duration::from_millis(timeout_ms.into());
    let login = login(section, base, check);
    let tls = tls(section, endpoints.as_deref().unwrap_or_default(), base, check);
    let password_file = section.password_file.as_ref().map(|file| base.join(file));
    Some(Etcd { endpoints: endpoints?, key, login, password_file, tls, timeout })
}

/// Validates the TLS settings. Either all endpoints use TLS or none does, since they all receive the same data.
fn tls(
    section: &RegisterSection,
    endpoints: &[Endpoint],
    base: &Path,
    check: &mut Checker,
) -> Option<Tls> {
    let uses_tls = endpoints.iter().any(Endpoint::is_secure);
    let is_mixed = uses_tls && !endpoints.iter().all(Endpoint::is_secure);
    let hint = "use the same scheme for all endpoints";
    check.require(!is_mixed, "register.endpoints", "mixes https and http", hint);

    let file = |name: &Option<String>| name.as_ref().map(|name| base.join(name));
    let identity = match (file(&section.cert_file), file(&section.key_file)) {
        (None, None) => None,
        (Some(certificate), Some(key)) => Some(Identity { certificate, key }),
        (certificate, _) => {
            let missing =
                if certificate.is_some() { "register.key_file" } else { "register.cert_file" };
            check.fail(missing, "is missing", "set both cert_file and key_file, or neither");
            return None;
        }
    };

    if !uses_tls {
        let has_files = section.ca_file.is_some() || identity.is_some();
        let hint = "use https:// endpoints, or remove these keys";
        check.require(!has_files, "register.ca_file, .cert_file", "have no effect with http", hint);
        return None;
    }
    let Some(authorities) = file(&section.ca_file) else {
        let hint = "expected a PEM file with the CA certificate for etcd";
        check.fail("register.ca_file", "is missing", hint);
        return None;
    };

    let tls = Tls { authorities, identity };
    let key = "register.ca_file, .cert_file, .key_file";
    match tls.check() {
        Ok(unused_sections) => {
            for warning in &unused_sections {
                check.fail_nonfatal(key, warning, "remove it");
            }
        }
        Err(error) => {
            check.fail(key, error.to_string(), "expected PEM files that this user can read")
        }
    }
    Some(tls)
}

fn login(section: &RegisterSection, base: &Path, check: &mut Checker) -> Option<Login> {
    let (user, file) = match (&section.user, &section.password_file) {
        (None, None) => return None,
        (Some(user), Some(file)) => (user.clone(), base.join(file)),
        (user, _) => {
            let key = if user.is_some() { "register.password_file" } else { "register.user" };
            check.fail(key, "is missing", "set both user and password_file, or neither");
            return None;
        }
    };
    match read_text(&file) {
        Ok(text) => Some(Login { user, password: text.trim_end_matches(['\r', '\n']).into() }),
        Err(error) => {
            let message = format!("cannot read {}: {error}", file.display());
            check.fail(
                "register.password_file",
                message,
                "expected a file that contains the password",
            );
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Register;
    use crate::testing::{GOOD, read};

    fn with_register(text: &str) -> Result<Etcd, String> {
        let file = format!("{GOOD}\n[register]\nkind = \"etcd\"\n{text}\n");
        match read(&file).map_err(|error| error.to_string())?.register {
            Register::Etcd(etcd) => Ok(etcd),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn key_includes_prefix_and_cluster_name() {
        let etcd = with_register(r#"endpoints = ["http://10.0.0.5:2379"]"#).unwrap();
        assert_eq!(
            (etcd.key.as_str(), etcd.timeout),
            ("/holdfast/lab/view", Duration::from_secs(1))
        );
        let text = "endpoints = [\"http://e1:1\", \"http://e2:1\"]\nprefix = \"/prod/holdfast\"";
        let etcd = with_register(text).unwrap();
        assert_eq!((etcd.key.as_str(), etcd.endpoints.len()), ("/prod/holdfast/lab/view", 2));
    }

    #[test]
    fn nodes_compare_the_key_but_not_the_endpoints() {
        let digest = |text: &str| {
            let file = format!("{GOOD}\n[register]\nkind = \"etcd\"\n{text}\n");
            *read(&file).unwrap().manifest().digest()
        };
        let here = digest("endpoints = [\"http://e1:1\"]");
        assert_eq!(digest("endpoints = [\"http://e2:1\"]"), here);
        assert_ne!(digest("endpoints = [\"http://e1:1\"]\nprefix = \"/other\""), here);
    }

    #[test]
    fn password_in_a_url_is_not_printed() {
        let mut check = Checker::default();
        assert!(
            check.parse::<Endpoint>("key", "http://root:hunter2@192.0.2.9:2379", "a URL").is_none()
        );
        assert!(!format!("{:?}", check.problems).contains("hunter2"));
    }

    #[test]
    fn password_comes_from_a_file() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("password");
        std::fs::write(&file, "secret\n").unwrap();
        let base = "endpoints = [\"http://e:1\"]\nuser = \"lab\"";
        let text = format!("{base}\npassword_file = \"{}\"", file.display());
        let login = with_register(&text).unwrap().login.unwrap();
        assert_eq!((login.user.as_str(), login.password.expose().as_str()), ("lab", "secret"));
        assert!(!format!("{login:?}").contains("secret"));
        let message = with_register(base).unwrap_err();
        assert!(message.contains("register.password_file: is missing"), "{message}");

        std::fs::write(&file, b"\xff\xfep\0w\0\r\0\n\0").unwrap();
        assert_eq!(with_register(&text).unwrap().login.unwrap().password.expose(), "pw");
        for undecodable in [&b"p\0w\0"[..], b"p\xe4sswort"] {
            std::fs::write(&file, undecodable).unwrap();
            assert!(with_register(&text).unwrap_err().contains("save the file as UTF-8"));
        }

        std::fs::remove_file(&file).unwrap();
        assert!(with_register(&text).unwrap_err().contains("cannot read"));
    }

    #[test]
    fn invalid_settings_are_reported() {
        let endpoints = r#"endpoints = ["http://e:1"]"#;
        for (text, expected) in [
            ("", "register.endpoints: is missing"),
            (r#"endpoints = ["10.0.0.5:2379"]"#, "expected https:// or http://"),
            (r#"endpoints = ["https://e:1", "http://f:1"]"#, "mixes https and http"),
            (r#"endpoints = ["https://e:1"]"#, "register.ca_file: is missing"),
            ("endpoints = [\"https://e:1\"]\nca_file = \"/nowhere.pem\"", "/nowhere.pem: "),
            (&format!("{endpoints}\nca_file = \"ca.pem\""), "no effect with http"),
            (&format!("{endpoints}\ncert_file = \"node.pem\""), "register.key_file: is missing"),
            (&format!("{endpoints}\nkey_file = \"node.key\""), "register.cert_file: is missing"),
            (&format!("{endpoints}\nfence = [\"/sbin/off\"]"), "does not need fencing"),
            (&format!("{endpoints}\nvoters = {{ a = \"10.79.0.1:1\" }}"), "does not use voters"),
            (&format!("{endpoints}\nprefix = \"holdfast/\""), "expected a path"),
            (&format!("{endpoints}\ntimeout_ms = 5"), "expected 50 to 60000"),
        ] {
            let message = with_register(text).unwrap_err();
            assert!(message.contains(expected), "{text}: {message}");
        }
    }

    #[test]
    fn etcd_keys_are_rejected_for_other_kinds() {
        let text = "[register]\nendpoints = [\"http://e:1\"]\nprefix = \"/x\"";
        let message = read(&format!("{GOOD}\n{text}\n")).unwrap_err().to_string();
        assert!(message.contains("register.endpoints: is set, but register.kind is \"pair\""));
        assert!(message.contains("register.prefix"), "{message}");
    }
}
