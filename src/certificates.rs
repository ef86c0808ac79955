//! Loads the TLS files of a node's services, and decides which version of them the workers use.
//!
//! Files are local to a node, so a reload replaces them immediately. Settings such as `tls_alpn` are shared, so a
//! service whose settings change keeps its old files until all nodes have agreed on the new configuration.

use std::{
    collections::{BTreeMap, VecDeque},
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::SystemTime,
};

use admin::{CertificateStatus, ClientTrustStatus, TlsStatus};
use config::{NodeConfig, ServiceTls};
use handshake::{
    Acceptor, CertificateInfo, ClientTrust, Environment, Service, ServiceSettings, TrustKind,
};
use runner::TrustDigest;

/// The remaining validity below which `holdfast status` warns.
const EXPIRY_WARNING_S: u64 = 14 * 86_400;
/// The number of recent reloads on which the nodes may still agree.
const MAX_OFFERS: usize = 4;

pub fn now_unix() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_secs())
}

/// The services that terminate TLS, by name, each with the settings that it was loaded with.
#[derive(Debug, Default)]
pub struct TlsServices(BTreeMap<String, (ServiceTls, Service)>);

impl TlsServices {
    /// Reads the files of all services, and appends any problems that do not prevent handshakes to `warnings`.
    ///
    /// # Errors
    /// Fails with one line for each service whose files cannot be used.
    pub fn load(config: &NodeConfig, warnings: &mut Vec<String>) -> Result<TlsServices, String> {
        TlsServices::load_except(config, &[], warnings)
    }

    /// Like [`Self::load`], but leaves out the `optional` services if their files cannot be used.
    pub fn load_except(
        config: &NodeConfig,
        optional: &[String],
        warnings: &mut Vec<String>,
    ) -> Result<TlsServices, String> {
        let (mut services, mut errors) = (BTreeMap::new(), Vec::new());
        for name in config.cluster.tls.keys() {
            match TlsServices::load_one(config, name, warnings) {
                Ok(TlsServices(service)) => services.extend(service),
                Err(error) if optional.contains(name) => {
                    warnings.push(format!("{error}; this node's file retires the service, so it accepts no new clients here"));
                }
                Err(error) => errors.push(error),
            }
        }
        if errors.is_empty() { Ok(TlsServices(services)) } else { Err(errors.join("\n")) }
    }

    /// Reads the files of one of the configuration's TLS services.
    pub fn load_one(
        config: &NodeConfig,
        name: &str,
        warnings: &mut Vec<String>,
    ) -> Result<TlsServices, String> {
        let (tls, files) = (&config.cluster.tls[name], config.tls_files[name].clone());
        let settings = ServiceSettings {
            cert_files: files.certificates,
            key_files: files.keys,
            min_version: tls.min_version,
            alpn: tls.alpn.clone(),
            client_ca_file: files.client_ca,
            crl_file: files.crl,
            disables_tickets: !tls.session_tickets,
        };
        let located = |text: String| config::printable(&format!("service {name}: {text}"));
        let service = Service::load(&settings, &Environment::default())
            .map_err(|error| located(error.to_string()))?;
        warnings.extend(service.warnings(now_unix()).into_iter().map(located));
        Ok(TlsServices([(name.to_owned(), (tls.clone(), service))].into()))
    }

    /// Returns each certificate with the name of its service.
    pub fn certificates(&self) -> impl Iterator<Item = (&String, &CertificateInfo)> {
        let services = self.0.iter();
        services.flat_map(|(name, (_, service))| {
            service.certificates().iter().map(move |it| (name, it))
        })
    }

    pub fn expired(&self) -> impl Iterator<Item = (&String, &CertificateInfo)> {
        self.certificates().filter(|(_, certificate)| certificate.not_after < now_unix())
    }

    /// Returns the CAs and revocation lists of each service that requires client certificates.
    pub fn client_trust(&self) -> impl Iterator<Item = (&String, &ClientTrust)> {
        self.0.iter().filter_map(|(name, (_, service))| Some((name, service.client_trust()?)))
    }

    /// Adds the state of the files to `status`.
    pub fn status(&self, mut status: TlsStatus) -> TlsStatus {
        let now = now_unix();
        let expiry = |service: &String, file: &Path, expires_unix| CertificateStatus {
            service: service.clone(),
            file: file.display().to_string(),
            expires_unix,
            expires_soon: expires_unix <= now + EXPIRY_WARNING_S,
        };
        for (service, certificate) in self.certificates() {
            status.certificates.push(expiry(service, &certificate.file, certificate.not_after));
        }
        for (service, trust) in self.client_trust() {
            status.client_trust.extend(trust.expiries().into_iter().map(|it| ClientTrustStatus {
                kind: if it.kind == TrustKind::Crl { "crl" } else { "ca" }.into(),
                expiry: expiry(service, &it.file, it.not_after),
                name: it.name,
            }));
            let problems = trust.problems(now).into_iter();
            status.client_problems.extend(problems.map(|it| format!("service {service}: {it}")));
        }
        status
    }
}

/// Returns the digest of all client CAs and revocation lists, if a service requires client certificates.
fn trust_digest(services: &TlsServices) -> Option<u64> {
    let digests: Vec<_> = services.client_trust().flat_map(|(_, trust)| trust.digest()).collect();
    let hash = blake3::hash(&digests);
    let digest = u64::from_le_bytes(std::array::from_fn(|index| hash.as_bytes()[index]));
    (!digests.is_empty()).then_some(digest)
}

/// The TLS services of a running node.
#[derive(Debug, Default)]
pub struct Certificates {
    pub acceptor: Arc<Acceptor>,
    pub trust: TrustDigest,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The settings that are in effect.
    active: BTreeMap<String, ServiceTls>,
    /// The services of recent reloads, oldest first.
    offers: VecDeque<TlsServices>,
    /// The services in the acceptor. A new service is installed early, so that it is ready for its first client.
    installed: TlsServices,
}

impl State {
    fn in_use(&self) -> TlsServices {
        let mut services = self.installed.0.clone();
        services.retain(|name, _| self.active.contains_key(name));
        TlsServices(services)
    }
}

impl Certificates {
    /// Installs the services that the node starts with.
    pub fn new(services: TlsServices) -> Certificates {
        let active = services.0.iter().map(|(name, (tls, _))| (name.clone(), tls.clone()));
        let certificates = Certificates::default();
        let mut state = certificates.lock();
        (state.active, state.installed) = (active.collect(), services);
        certificates.install(&mut state);
        drop(state);
        certificates
    }

    /// Adds the services of a reload, and returns the names of those whose files it has replaced.
    ///
    /// # Errors
    /// Fails and changes nothing if a certificate has expired, unless the node already uses it.
    pub fn offer(&self, services: TlsServices) -> Result<Vec<String>, String> {
        self.add(services, |offers, services| {
            if offers.len() == MAX_OFFERS {
                offers.pop_front();
            }
            offers.push_back(services);
        })
    }

    /// Like [`Self::offer`], for new files of services that are in effect. Pending changes to their settings are kept.
    pub fn renew(&self, services: TlsServices) -> Result<Vec<String>, String> {
        self.add(services, |offers, TlsServices(services)| {
            for TlsServices(offer) in offers {
                offer.retain(|name, (tls, _)| {
                    services.get(name).is_none_or(|(renewed, _)| renewed != tls)
                });
            }
        })
    }

    fn add(
        &self,
        services: TlsServices,
        keep: impl FnOnce(&mut VecDeque<TlsServices>, TlsServices),
    ) -> Result<Vec<String>, String> {
        let mut state = self.lock();
        let is_new = |(_, new): &(_, &CertificateInfo)| {
            state.installed.certificates().all(|(_, old)| old.fingerprint != new.fingerprint)
        };
        if let Some((name, certificate)) = services.expired().find(is_new) {
            let file = certificate.file.display();
            return Err(format!(
                "service {name}: the new certificate in {file} has expired; renew it"
            ));
        }
        let is_renewed = |name: &&String| {
            let pair = state.installed.0.get(*name).zip(services.0.get(*name));
            pair.is_some_and(|(old, new)| old.0 == new.0 && !old.1.is_equivalent(&new.1))
        };
        let renewed = state.active.keys().filter(is_renewed).cloned().collect();
        for (name, service) in &services.0 {
            if state.active.get(name) == Some(&service.0) {
                state.installed.0.insert(name.clone(), service.clone());
            }
        }
        keep(&mut state.offers, services);
        self.install(&mut state);
        Ok(renewed)
    }

    /// Switches to the settings on which the nodes have agreed.
    pub fn activate(&self, settings: &BTreeMap<String, ServiceTls>) {
        let mut state = self.lock();
        if state.active != *settings {
            state.active = settings.clone();
            self.install(&mut state);
        }
    }

    /// Adds the state of the files in use to `status`.
    pub fn status(&self, status: TlsStatus) -> TlsStatus {
        let services = self.lock().in_use();
        services.status(status)
    }

    /// Installs the newest version of each service that matches the active settings.
    fn install(&self, state: &mut State) {
        let State { active, offers, installed } = state;
        installed.0.retain(|name, _| active.contains_key(name));
        for (name, offered) in offers.iter().flat_map(|offer| &offer.0) {
            if active.get(name).is_none_or(|tls| *tls == offered.0) {
                installed.0.insert(name.clone(), offered.clone());
            }
        }
        let services =
            installed.0.iter().map(|(name, (_, service))| (name.clone(), service.clone()));
        self.acceptor.install(services.collect());
        self.trust.set(trust_digest(&state.in_use()));
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use config::testing::{GOOD, read};

    use super::*;

    /// Loads a configuration whose service "web" has a test certificate and additional keys.
    fn load(file: &str, keys: &str) -> (TlsServices, BTreeMap<String, ServiceTls>) {
        let path = format!("{}/dataplane/handshake/testdata/{file}", env!("CARGO_MANIFEST_DIR"));
        let service = format!("name = 'web'\nkind = 'echo'\nport = 443\ntls_cert_file = '{path}'");
        let text =
            format!("{GOOD}[register]\nfence = '/f'\n[[cluster.service]]\n{service}\n{keys}");
        let config = read(&text).unwrap();
        (TlsServices::load(&config, &mut Vec::new()).unwrap(), config.cluster.tls)
    }

    fn in_use(certificates: &Certificates) -> String {
        let name = |it: CertificateStatus| it.file.rsplit('/').next().unwrap().to_owned();
        certificates.status(TlsStatus::default()).certificates.into_iter().map(name).collect()
    }

    #[test]
    fn only_an_expired_replacement_is_rejected() {
        let certificates = Certificates::new(load("expired.pem", "").0);
        let offer = |file| certificates.offer(load(file, "").0);
        assert!(certificates.status(TlsStatus::default()).certificates[0].expires_soon);
        assert_eq!(offer("expired.pem"), Ok(Vec::new()));
        assert_eq!(offer("ecdsa.pem"), Ok(vec!["web".into()]));
        assert!(offer("expired.pem").unwrap_err().contains("expired.pem has expired"));
        assert_eq!(in_use(&certificates), "ecdsa.pem");
        assert!(!certificates.status(TlsStatus::default()).certificates[0].expires_soon);
    }

    #[test]
    fn shared_settings_wait_for_the_other_nodes() {
        let certificates = Certificates::new(load("ecdsa.pem", "").0);
        let (changed, settings) = load("renewed.pem", "tls_alpn = 'a'");
        assert_eq!(certificates.offer(changed), Ok(Vec::new()));
        certificates.offer(load("rsa.pem", "tls_alpn = 'b'").0).unwrap();
        assert_eq!(in_use(&certificates), "ecdsa.pem");
        certificates.activate(&settings);
        assert_eq!(in_use(&certificates), "renewed.pem");
        // The service must keep working until its removal takes effect.
        (0..=MAX_OFFERS).for_each(|_| drop(certificates.offer(TlsServices::default())));
        assert_eq!(in_use(&certificates), "renewed.pem");
        certificates.activate(&BTreeMap::new());
        assert_eq!(in_use(&certificates), "");
    }

    #[test]
    fn status_and_digest_follow_the_client_files() {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/dataplane/handshake/testdata");
        let ca = format!("tls_client_ca_file = '{directory}/ca.pem'");
        let certificates = Certificates::new(load("ecdsa.pem", &ca).0);
        let first = certificates.trust.get().unwrap();
        certificates.offer(load("renewed.pem", &ca).0).unwrap();
        assert_eq!(certificates.trust.get(), Some(first));
        let with_crl = format!("{ca}\ntls_crl_file = '{directory}/crl.pem'");
        certificates.offer(load("renewed.pem", &with_crl).0).unwrap();
        assert_ne!(certificates.trust.get().unwrap(), first);
        let entries = certificates.status(TlsStatus::default()).client_trust;
        let entries: Vec<_> = entries.iter().map(|it| (&*it.kind, &*it.name)).collect();
        assert_eq!(entries, [("ca", "CN=Test Root"), ("crl", "CN=Test Root")]);
        certificates.activate(&BTreeMap::new());
        assert_eq!(certificates.trust.get(), None);
    }

    #[test]
    fn new_service_is_installed_before_it_is_active() {
        let certificates = Certificates::new(TlsServices::default());
        certificates.offer(load("ecdsa.pem", "").0).unwrap();
        assert!(certificates.lock().installed.0.contains_key("web"));
        assert_eq!(in_use(&certificates), "");
    }
}
