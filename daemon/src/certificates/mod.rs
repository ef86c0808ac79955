//! Loads the TLS files of a node's services, and decides which version of them the workers use.
//!
//! Files are local to a node, so a reload replaces them immediately. Settings such as `tls_alpn` are shared, so a
//! service whose settings change keeps its old files until all nodes have agreed on the new configuration. The client
//! CAs and revocation lists in use are [the newest of any node](shared_trust).

mod shared_trust;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::AtomicU64},
    time::SystemTime,
};

use admin::{CertificateStatus, ClientTrustStatus, TlsStatus};
use config::{NodeConfig, ServiceTls};
use crossbeam::channel::{Receiver, Sender, bounded};
use handshake::{
    Acceptor, CertificateInfo, ClientTrust, Environment, Service, ServiceSettings, TrustKind,
};
use tracing::{error, info};

pub use shared_trust::SharedTrust;

/// The remaining validity below which `holdfast status` warns.
const EXPIRY_WARNING_S: u64 = 14 * 86_400;
/// The number of recent reloads on which the nodes may still agree.
const MAX_OFFERS: usize = 4;

pub fn now_unix() -> u64 {
    now_unix_us() / 1_000_000
}

pub fn now_unix_us() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_micros() as u64)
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

/// The TLS services of a running node.
#[derive(Debug)]
pub struct Certificates {
    pub acceptor: Arc<Acceptor>,
    /// Signals that the [`SharedTrust`] may have changed.
    pub changed: (Sender<()>, Receiver<()>),
    /// The [number of changes](SharedTrust::changes) that have been stored and offered to the peers.
    pub stored_changes: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The settings that are in effect.
    active: BTreeMap<String, ServiceTls>,
    /// The services of recent reloads, oldest first.
    offers: VecDeque<TlsServices>,
    /// The services in the acceptor, with this node's own files. A new service is installed early, so that it is ready
    /// for its first client.
    installed: TlsServices,
    trust: SharedTrust,
    /// The installed services whose client CAs come from another node, each with the service that it replaces.
    replaced: BTreeMap<String, (Service, Service)>,
    /// The services whose own client CAs have changed, but are older than the shared ones.
    rejected: BTreeSet<String>,
}

impl State {
    /// Returns the installed services, with the client CAs that apply.
    fn effective(&self) -> TlsServices {
        let mut services = self.installed.0.clone();
        for (name, (_, service)) in &mut services {
            if let Some((_, replacement)) = self.replaced.get(name) {
                service.clone_from(replacement);
            }
        }
        TlsServices(services)
    }

    /// Shares changes to this node's client CAs, and gives the services those of other nodes if they are newer.
    fn share_trust(&mut self) {
        let mut before = std::mem::take(&mut self.replaced);
        for (name, (_, own)) in &self.installed.0 {
            let Some(trust) = own.client_trust().filter(|_| self.active.contains_key(name)) else {
                continue;
            };
            if !self.trust.note_own(name, trust, now_unix_us()) {
                self.rejected.insert(name.clone());
            }
            if self.trust.is_in_effect(name, trust) {
                continue;
            }

            let known = before.remove(name).filter(|(original, replacement)| {
                original.is_equivalent(own)
                    && replacement
                        .client_trust()
                        .is_some_and(|it| self.trust.is_in_effect(name, it))
            });
            let build = || {
                let service = own.with_trust(
                    self.trust.der(name)?,
                    self.trust.path(),
                    &Environment::default(),
                )?;
                info!(service = name, "client CAs and revocation lists taken from another node");
                anyhow::Ok((own.clone(), service))
            };
            match known.map_or_else(build, Ok) {
                Ok(both) => _ = self.replaced.insert(name.clone(), both),
                Err(error) => error!(
                    service = name,
                    "cannot use the client CAs of another node: {error}; copy its files"
                ),
            }
        }
    }

    /// Returns whether a service would admit clients by other CAs than the cluster's.
    fn is_outdated(&self, name: &str, service: &Service) -> bool {
        self.active.contains_key(name)
            && service.client_trust().is_some_and(|trust| !self.trust.is_in_effect(name, trust))
    }
}

impl Certificates {
    /// Installs the services that the node starts with.
    pub fn new(installed: TlsServices, trust: SharedTrust) -> Certificates {
        let active =
            installed.0.iter().map(|(name, (tls, _))| (name.clone(), tls.clone())).collect();
        let certificates = Certificates {
            acceptor: Arc::default(),
            changed: bounded(1),
            stored_changes: AtomicU64::new(0),
            state: Mutex::new(State { active, installed, trust, ..State::default() }),
        };
        certificates.install(&mut certificates.lock());
        certificates
    }

    /// Adopts the newer client CAs and revocation lists in a peer's document.
    pub fn merge_trust(&self, document: &[u8]) -> serde_json::Result<()> {
        let mut state = self.lock();
        state.trust.merge(document)?;
        self.install(&mut state);
        Ok(())
    }

    /// Declares that no node has client CAs that this one has missed. Their new version is at least `required_us`.
    pub fn confirm_trust(&self, required_us: u64) {
        self.lock().trust.confirm(required_us.max(now_unix_us()));
        let _already_signaled = self.changed.0.try_send(());
    }

    /// Returns the services whose changed client CAs have had no effect since the last call.
    pub fn take_rejected(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.lock().rejected)
    }

    /// Returns whether any service requires client certificates, and whether all of those use the shared ones.
    pub fn trust_usage(&self) -> (bool, bool) {
        let state = self.lock();
        let TlsServices(mut services) = state.effective();
        services.retain(|name, (_, own)| {
            state.active.contains_key(name) && own.client_trust().is_some()
        });

        let is_applied =
            services.iter().all(|(name, (_, service))| !state.is_outdated(name, service));
        (!services.is_empty(), is_applied)
    }

    pub fn read_trust<T>(&self, read: impl FnOnce(&SharedTrust) -> T) -> T {
        read(&self.lock().trust)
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

    /// Returns the result that [`Self::offer`] would have.
    pub fn preview(&self, services: &TlsServices) -> Result<Vec<String>, String> {
        Self::renewals(&self.lock(), services)
    }

    fn renewals(state: &State, services: &TlsServices) -> Result<Vec<String>, String> {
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
        Ok(state.active.keys().filter(is_renewed).cloned().collect())
    }

    fn add(
        &self,
        services: TlsServices,
        keep: impl FnOnce(&mut VecDeque<TlsServices>, TlsServices),
    ) -> Result<Vec<String>, String> {
        let mut state = self.lock();
        let renewed = Self::renewals(&state, &services)?;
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
    pub fn status(&self, mut status: TlsStatus) -> TlsStatus {
        let state = self.lock();
        let mut services = state.effective();
        services.0.retain(|name, _| state.active.contains_key(name));

        let installed = state.installed.0.iter();
        for (name, _) in installed.filter(|(name, (_, own))| state.is_outdated(name, own)) {
            status.client_problems.push(match state.replaced.contains_key(name) {
                true => format!(
                    "service {name}: newer client CAs or revocation lists than those in the files are in use; update \
                     this node's files"
                ),
                false => format!(
                    "service {name}: cannot use another node's client CAs, so all client certificates are refused here; see the log"
                ),
            });
        }
        drop(state);
        services.status(status)
    }

    /// Installs the newest version of each service that matches the active settings.
    fn install(&self, state: &mut State) {
        let State { active, offers, installed, .. } = state;
        installed.0.retain(|name, _| active.contains_key(name));
        for (name, offered) in offers.iter().flat_map(|offer| &offer.0) {
            if active.get(name).is_none_or(|tls| *tls == offered.0) {
                installed.0.insert(name.clone(), offered.clone());
            }
        }
        state.share_trust();

        let services = state.effective().0.into_iter().map(|(name, (_, service))| (name, service));
        self.acceptor.install(services.collect());
        let _already_signaled = self.changed.0.try_send(());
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
        let path = format!("{}/../dataplane/handshake/testdata/{file}", env!("CARGO_MANIFEST_DIR"));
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
        let certificates = Certificates::new(load("expired.pem", "").0, SharedTrust::default());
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
        let certificates = Certificates::new(load("ecdsa.pem", "").0, SharedTrust::default());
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

    /// Loads a service that requires client certificates, with or without a revocation list.
    fn with_clients(has_list: bool) -> TlsServices {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../dataplane/handshake/testdata");
        let list =
            if has_list { format!("tls_crl_file = '{directory}/crl.pem'") } else { String::new() };
        load("ecdsa.pem", &format!("tls_client_ca_file = '{directory}/ca.pem'\n{list}")).0
    }

    fn trusted(certificates: &Certificates) -> Vec<String> {
        let entries = certificates.status(TlsStatus::default()).client_trust.into_iter();
        entries.map(|entry| format!("{} {}", entry.kind, entry.name)).collect()
    }

    fn exchange(nodes: [&Certificates; 2]) {
        let documents = nodes.map(|node| node.read_trust(SharedTrust::to_json).unwrap().1);
        nodes[0].merge_trust(documents[1].as_bytes()).unwrap();
        nodes[1].merge_trust(documents[0].as_bytes()).unwrap();
    }

    const WITH_LIST: [&str; 2] = ["ca CN=Test Root", "crl CN=Test Root"];

    #[test]
    fn edit_of_one_node_applies_to_both_until_the_next_edit() {
        let [left, right] =
            [(); 2].map(|()| Certificates::new(with_clients(false), SharedTrust::default()));
        left.offer(with_clients(true)).unwrap();
        exchange([&left, &right]);
        assert_eq!(trusted(&right), WITH_LIST);
        assert!(
            right.status(TlsStatus::default()).client_problems[0]
                .contains("update this node's files")
        );

        right.offer(with_clients(false)).unwrap();
        exchange([&left, &right]);
        assert_eq!(
            [trusted(&left), trusted(&right)],
            [WITH_LIST; 2],
            "an unchanged file is no edit"
        );

        left.offer(with_clients(false)).unwrap();
        exchange([&left, &right]);
        assert_eq!(trusted(&right), WITH_LIST[..1]);
    }

    #[test]
    fn edit_gets_a_version_only_from_a_node_that_confirms_it() {
        let [left, right] =
            [(); 2].map(|()| Certificates::new(with_clients(false), SharedTrust::default()));
        let state =
            |node: &Certificates| node.read_trust(|it| (it.version_us(), it.is_confirmed()));
        left.confirm_trust(0);
        exchange([&left, &right]);
        let (first_us, _) = state(&left);
        assert_eq!(state(&right), (first_us, true));

        right.offer(with_clients(true)).unwrap();
        exchange([&left, &right]);
        assert_eq!([state(&left), state(&right)], [(first_us, false); 2]);

        left.confirm_trust(0);
        exchange([&left, &right]);
        assert!(state(&right) > (first_us, true) && state(&right) == state(&left));
    }

    #[test]
    fn outdated_files_undo_no_edit_after_a_restart_or_on_a_new_machine() {
        let [left, right] =
            [(); 2].map(|()| Certificates::new(with_clients(false), SharedTrust::default()));
        left.offer(with_clients(true)).unwrap();
        exchange([&left, &right]);

        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, right.read_trust(SharedTrust::to_json).unwrap().0).unwrap();
        let restarted =
            Certificates::new(with_clients(false), SharedTrust::at(file.path().into()).unwrap());
        assert_eq!(trusted(&restarted), WITH_LIST);

        let new = Certificates::new(with_clients(false), SharedTrust::default());
        exchange([&left, &new]);
        assert_eq!([trusted(&left), trusted(&new)], [WITH_LIST; 2]);
    }

    #[test]
    fn stored_file_opens() {
        let stored =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stored/0.8.0/client-trust.json");
        let copy = tempfile::NamedTempFile::new().unwrap();
        std::fs::copy(stored, &copy).unwrap();
        let shared = SharedTrust::at(copy.path().into()).unwrap();

        let (_, own) = &with_clients(false).0["web"];
        let service = own
            .with_trust(shared.der("tls").unwrap(), copy.path(), &Environment::default())
            .unwrap();
        let trust = service.client_trust().unwrap();
        let entries =
            Vec::from_iter(trust.expiries().into_iter().map(|entry| (entry.kind, entry.name)));
        assert_eq!(entries, [(TrustKind::Ca, "CN=ca".into()), (TrustKind::Crl, "CN=ca".into())]);
        assert!(shared.is_in_effect("tls", trust), "the stored digest must not change");
    }

    #[test]
    fn new_service_is_installed_before_it_is_active() {
        let certificates = Certificates::new(TlsServices::default(), SharedTrust::default());
        certificates.offer(load("ecdsa.pem", "").0).unwrap();
        assert!(certificates.lock().installed.0.contains_key("web"));
        assert_eq!(in_use(&certificates), "");
    }
}
