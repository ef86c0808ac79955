//! Validates the `tls_*` keys of a service.
//!
//! Certificates are not read here, so that a broken one cannot keep commands such as `holdfast drain` from using the
//! file.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use engine::{
    settings::{ServiceKind, ServiceSettings, TlsSettings},
    tls::Version,
};
use serde::{Serialize, Serializer};

use crate::checker::Checker;
use crate::schema::ServiceSection;
use crate::{Cluster, Encryption, Node};

/// The TLS settings of a service that must be identical on all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ServiceTls {
    /// The limits for the whole cluster.
    #[serde(flatten)]
    pub limits: TlsSettings,
    #[serde(serialize_with = "version_name")]
    pub min_version: Version,
    pub alpn: Vec<String>,
    pub requires_client_certificate: bool,
    /// Omitted at its default, as in the manifest of the last release.
    #[serde(skip_serializing_if = "bool::clone")]
    pub session_tickets: bool,
}

fn version_name<S: Serializer>(version: &Version, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(version.name())
}

/// The PEM files of a service, which may differ between nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    pub certificates: Vec<PathBuf>,
    /// Empty if the certificate files contain the keys.
    pub keys: Vec<PathBuf>,
    pub client_ca: Option<PathBuf>,
    pub crl: Option<PathBuf>,
}

pub fn has_tls(section: &ServiceSection) -> bool {
    !section.tls_cert_file.0.is_empty()
}

/// Returns the settings of each service that terminates TLS, by name.
pub fn services(sections: &[ServiceSection], check: &mut Checker) -> BTreeMap<String, ServiceTls> {
    let mut all = BTreeMap::new();
    for (index, section) in sections.iter().enumerate() {
        let key = format!("cluster.service[{index}]");
        if has_tls(section) {
            check_files(section, &key, check);
            all.insert(section.name.clone(), settings(section, &key, check));
        } else {
            reject_unused_keys(section, &key, check);
        }
    }
    all
}

/// Returns the files of each service that terminates TLS, by name. Relative paths are resolved against `base`.
pub fn files(sections: &[ServiceSection], base: &Path) -> BTreeMap<String, TlsFiles> {
    let resolve = |path: &String| base.join(path);
    let files = |section: &ServiceSection| TlsFiles {
        certificates: section.tls_cert_file.0.iter().map(resolve).collect(),
        keys: section.tls_key_file.0.iter().map(resolve).collect(),
        client_ca: section.tls_client_ca_file.as_ref().map(resolve),
        crl: section.tls_crl_file.as_ref().map(resolve),
    };
    sections.iter().filter(|it| has_tls(it)).map(|it| (it.name.clone(), files(it))).collect()
}

fn reject_unused_keys(section: &ServiceSection, key: &str, check: &mut Checker) {
    for (name, is_set) in [
        ("tls_key_file", !section.tls_key_file.0.is_empty()),
        ("tls_min_version", section.tls_min_version.is_some()),
        ("tls_alpn", section.tls_alpn.is_some()),
        ("tls_client_ca_file", section.tls_client_ca_file.is_some()),
        ("tls_crl_file", section.tls_crl_file.is_some()),
        ("tls_session_tickets", section.tls_session_tickets.is_some()),
        ("tls_handshake_ms", section.tls_handshake_ms.is_some()),
        ("tls_max_handshakes", section.tls_max_handshakes.is_some()),
    ] {
        if is_set {
            let hint = format!("add tls_cert_file, or remove {name}");
            check.fail(&format!("{key}.{name}"), "has no effect without a certificate", hint);
        }
    }
}

fn check_files(section: &ServiceSection, key: &str, check: &mut Checker) {
    let (certificates, keys) = (section.tls_cert_file.0.len(), section.tls_key_file.0.len());
    check.require(
        keys == 0 || keys == certificates,
        &format!("{key}.tls_key_file"),
        format!("has length {keys}, but tls_cert_file has length {certificates}"),
        "list one key file for each certificate file, in the same order",
    );
    check.require(
        section.tls_crl_file.is_none() || section.tls_client_ca_file.is_some(),
        &format!("{key}.tls_crl_file"),
        "has no effect without client certificates",
        "add tls_client_ca_file, or remove tls_crl_file",
    );
}

fn settings(section: &ServiceSection, key: &str, check: &mut Checker) -> ServiceTls {
    let mut limits = TlsSettings::default();
    if let Some(ms) = section.tls_handshake_ms {
        let ms = check.range(&format!("{key}.tls_handshake_ms"), ms, 100, 600_000);
        limits.handshake_us = u64::from(ms) * 1000;
    }
    if let Some(max) = section.tls_max_handshakes {
        limits.max_handshakes = check.range(&format!("{key}.tls_max_handshakes"), max, 1, 1 << 20);
    }
    let versions = [("1.2", Version::Tls12), ("1.3", Version::Tls13)];
    let word = section.tls_min_version.as_deref().unwrap_or("1.2");
    let min_version = check.choice(&format!("{key}.tls_min_version"), word, &versions);
    let alpn = match &section.tls_alpn {
        Some(protocols) => protocols.clone(),
        None if section.kind == "http" => vec!["http/1.1".into(), "http/1.0".into()],
        None => Vec::new(),
    };
    let is_name = |name: &String| (1..=255).contains(&name.len());
    if let Some(name) = alpn.iter().find(|name| !is_name(name)) {
        let hint = "expected 1 to 255 bytes for each protocol, e.g. [\"h2\", \"http/1.1\"]";
        check.fail(&format!("{key}.tls_alpn"), format!("invalid protocol \"{name}\""), hint);
    }
    ServiceTls {
        limits,
        min_version: min_version.unwrap_or_default(),
        alpn,
        requires_client_certificate: section.tls_client_ca_file.is_some(),
        session_tickets: section.tls_session_tickets.unwrap_or(true),
    }
}

/// Checks forward secrecy, and the protocols that each service offers.
pub fn cross_check(
    sections: &[ServiceSection],
    cluster: &Cluster,
    node: &Node,
    check: &mut Checker,
) {
    let is_encrypted = cluster.encryption != Encryption::None;
    let hint = "remove it, or remove cluster.encryption";
    let message = "has no effect on an unencrypted link";
    check.require(is_encrypted || !node.forward_secrecy, "node.forward_secrecy", message, hint);

    let services: BTreeMap<_, _> = cluster.services.iter().map(|it| (&it.name, it)).collect();
    for (index, section) in sections.iter().enumerate() {
        if let Some((service, tls)) =
            services.get(&section.name).zip(cluster.tls.get(&section.name))
        {
            check_service(service, tls, cluster, &format!("cluster.service[{index}]"), check);
        }
    }
}

fn check_service(
    service: &ServiceSettings,
    tls: &ServiceTls,
    cluster: &Cluster,
    key: &str,
    check: &mut Checker,
) {
    let mut reject_h2 = |reason: String| {
        let is_valid = tls.alpn.iter().all(|protocol| protocol != "h2");
        check.require(is_valid, &format!("{key}.tls_alpn"), reason, "remove \"h2\"");
    };
    if matches!(service.kind, ServiceKind::Http { .. }) {
        reject_h2("the http service does not support HTTP/2".into());
    }
    let pools = service.pools().filter_map(|it| cluster.pools.get(usize::from(it)));
    for pool in pools {
        if pool.replay().is_some_and(|it| it.is_http) || pool.standby().is_some_and(|it| it.is_http)
        {
            reject_h2(format!("the backend failover of pool \"{}\" needs HTTP/1", pool.name));
        }
    }
}
