//! The TLS configuration of one service.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use engine::tls::{MAX_FLIGHT_BYTES, Version};
use pem_file::PemReader;
use rustls::ServerConfig;
use rustls::server::NoServerSessionStorage;
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};

use crate::client_auth::ClientVerifier;
use crate::outcome::TrafficSecrets;
use crate::provider::{Clock, recording_provider};
use crate::resolver::Resolver;
use crate::tickets::Ticketer;
use crate::{
    CertificateInfo, ClientTrust, Digest, Environment, LoadError, TrustDer, chain, digest,
};

/// The space in a flight for the chain and the names of client authorities. The rest suffices for all other messages.
const MAX_CERTIFICATE_BYTES: usize = MAX_FLIGHT_BYTES - (4 << 10);
/// An upper bound on the length fields that accompany a certificate or a name.
const ENTRY_OVERHEAD: usize = 5;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceSettings {
    /// PEM files with one certificate chain each.
    pub cert_files: Vec<PathBuf>,
    /// The private key for each of `cert_files`. If this is empty, the keys are in the certificate files.
    pub key_files: Vec<PathBuf>,
    pub min_version: Version,
    /// The application protocols, most preferred first.
    pub alpn: Vec<String>,
    /// If this is set, clients must present a certificate from one of these authorities.
    pub client_ca_file: Option<PathBuf>,
    /// A file with revocation lists. If this is set, the file must contain a list for every issuer in a client's chain.
    pub crl_file: Option<PathBuf>,
    /// Whether session tickets are neither issued nor accepted.
    pub disables_tickets: bool,
}

/// The certificates and settings of a service, ready for [`Acceptor::install`](crate::Acceptor::install).
#[derive(Clone)]
pub struct Service {
    pub(crate) config: Arc<ServerConfig>,
    /// The digest of everything except the server's certificates. It does not depend on file names.
    pub(crate) settings: Digest,
    chains: Digest,
    certificates: Vec<CertificateInfo>,
    trust: Option<Arc<ClientTrust>>,
    /// A warning for each PEM section that has no effect.
    unused: Vec<String>,
    /// What is needed to build the service again with other client CAs.
    parts: Arc<(Vec<CertifiedKey>, ServiceSettings)>,
}

impl Service {
    /// Reads and validates the files of a service. An expired certificate is accepted, so that the node can start.
    ///
    /// # Errors
    /// Fails if a file is unreadable or cannot be used for handshakes.
    pub fn load(
        settings: &ServiceSettings,
        environment: &Environment,
    ) -> Result<Service, LoadError> {
        let ServiceSettings { cert_files, key_files, .. } = settings;
        if !key_files.is_empty() && key_files.len() != cert_files.len() {
            let (certificates, keys) = (cert_files.len(), key_files.len());
            return Err(LoadError::KeyFileCount { certificates, keys });
        }
        let mut reader = PemReader::default();
        let chains = cert_files.iter().enumerate().map(|(index, file)| {
            let key_file = key_files.get(index).unwrap_or(file);
            let (key, info) = chain::load(&mut reader, file, key_file, environment)?;
            match chain_len(&key) {
                ..=MAX_CERTIFICATE_BYTES => Ok((key, info)),
                len => {
                    let (file, limit) = (file.clone(), MAX_CERTIFICATE_BYTES);
                    Err(LoadError::ChainTooLarge { file, len, limit })
                }
            }
        });
        let (keys, certificates) = chains.collect::<Result<_, _>>()?;
        Service::new(keys, certificates, reader, settings, environment)
    }

    /// Creates a service from `keys` instead of the certificate and key files in `settings`. The certificates are not
    /// parsed, so they are chosen only by key type, and [`certificates`](Self::certificates) is empty.
    ///
    /// # Errors
    /// Fails if `keys` is empty, or if the files for client certificates cannot be used.
    pub fn from_keys(
        keys: Vec<CertifiedKey>,
        settings: &ServiceSettings,
        environment: &Environment,
    ) -> Result<Service, LoadError> {
        Service::new(keys, Vec::new(), PemReader::default(), settings, environment)
    }

    /// Returns this service with other client CAs and revocation lists, which are stored in `file`.
    ///
    /// # Errors
    /// Fails if they cannot be used for handshakes.
    pub fn with_trust(
        &self,
        der: TrustDer,
        file: &Path,
        environment: &Environment,
    ) -> Result<Service, LoadError> {
        let (keys, settings) = &*self.parts;
        let trust = ClientTrust::from_der(der, file, environment)?;
        check_size(&trust, keys, file)?;

        let (certificates, unused) = (self.certificates.clone(), self.unused.clone());
        Service::build(keys.clone(), certificates, Some(trust), unused, settings, environment)
    }

    /// Returns the server's certificates in configuration order, without their intermediates.
    #[must_use]
    pub fn certificates(&self) -> &[CertificateInfo] {
        &self.certificates
    }

    /// Returns the client CAs and revocation lists, if clients need a certificate.
    #[must_use]
    pub fn client_trust(&self) -> Option<&ClientTrust> {
        self.trust.as_deref()
    }

    /// Returns the problems that an operator should fix, but that do not prevent the service from starting.
    #[must_use]
    pub fn warnings(&self, now_unix: u64) -> Vec<String> {
        let mut all: Vec<_> = self.unused.iter().map(|it| format!("{it}; remove it")).collect();
        all.extend(self.certificates.iter().flat_map(|certificate| certificate.warnings(now_unix)));
        if let Some(trust) = &self.trust {
            all.extend(trust.expiries().iter().filter_map(|expiry| expiry.warning(now_unix)));
            all.extend(trust.problems(now_unix));
        }
        all
    }

    /// Returns whether both services have the same settings and file contents.
    #[must_use]
    pub fn is_equivalent(&self, other: &Service) -> bool {
        (self.settings, self.chains) == (other.settings, other.chains)
    }

    fn new(
        keys: Vec<CertifiedKey>,
        certificates: Vec<CertificateInfo>,
        mut reader: PemReader,
        settings: &ServiceSettings,
        environment: &Environment,
    ) -> Result<Service, LoadError> {
        if keys.is_empty() {
            return Err(LoadError::NoCertificateFiles);
        }
        let trust = load_trust(&mut reader, settings, &keys, environment)?;
        Service::build(keys, certificates, trust, reader.finish()?, settings, environment)
    }

    fn build(
        keys: Vec<CertifiedKey>,
        certificates: Vec<CertificateInfo>,
        trust: Option<ClientTrust>,
        unused: Vec<String>,
        settings: &ServiceSettings,
        environment: &Environment,
    ) -> Result<Service, LoadError> {
        let trust = trust.map(Arc::new);
        let parts = Arc::new((keys.clone(), settings.clone()));
        let client_auth = trust.as_deref().map(ClientTrust::digest).unwrap_or_default();
        let resolver = Resolver::new(keys, &certificates);
        let chains = resolver.digest();

        let provider = Arc::new(recording_provider(&environment.provider));
        let versions: &[_] = match settings.min_version {
            Version::Tls12 => &[&TLS13, &TLS12],
            _ => &[&TLS13],
        };
        let builder = ServerConfig::builder_with_details(provider, Arc::new(Clock))
            .with_protocol_versions(versions)
            .map_err(LoadError::Provider)?;
        let algorithms = environment.provider.signature_verification_algorithms;
        let builder = match trust.clone() {
            Some(trust) => {
                builder.with_client_cert_verifier(Arc::new(ClientVerifier { trust, algorithms }))
            }
            None => builder.with_no_client_auth(),
        };

        let mut config = builder.with_cert_resolver(Arc::new(resolver));
        config.alpn_protocols = settings.alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
        // A session cache would be local to this node, and it takes a lock.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        if !settings.disables_tickets {
            config.ticketer = Arc::new(Ticketer { client_auth });
        }
        config.send_tls13_tickets = usize::from(!settings.disables_tickets);
        // The record layer runs in the shard, so the traffic secrets must leave rustls.
        config.key_log = Arc::new(TrafficSecrets);
        config.enable_secret_extraction = true;

        let version = settings.min_version.name().as_bytes();
        // The default adds nothing to the digest, so that handshakes can continue during an upgrade.
        let tickets = settings.disables_tickets.then_some(&b"no tickets"[..]);
        let settings =
            digest([version, &digest(&settings.alpn), &client_auth].into_iter().chain(tickets));
        Ok(Service {
            config: Arc::new(config),
            settings,
            chains,
            certificates,
            trust,
            unused,
            parts,
        })
    }
}

impl fmt::Debug for Service {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = formatter.debug_struct("Service");
        fields.field("certificates", &self.certificates).finish_non_exhaustive()
    }
}

fn chain_len(key: &CertifiedKey) -> usize {
    key.cert.iter().map(|certificate| certificate.len() + ENTRY_OVERHEAD).sum()
}

fn load_trust(
    reader: &mut PemReader,
    settings: &ServiceSettings,
    keys: &[CertifiedKey],
    environment: &Environment,
) -> Result<Option<ClientTrust>, LoadError> {
    let (ca_file, crl_file) = match (&settings.client_ca_file, settings.crl_file.as_deref()) {
        (Some(ca_file), crl_file) => (ca_file, crl_file),
        (None, Some(crl_file)) => return Err(LoadError::CrlWithoutAuthorities(crl_file.into())),
        (None, None) => return Ok(None),
    };
    let trust = ClientTrust::load(reader, ca_file, crl_file, environment)?;
    check_size(&trust, keys, ca_file)?;
    Ok(Some(trust))
}

/// Checks that the names of the CAs fit into a flight together with any of the chains.
fn check_size(trust: &ClientTrust, keys: &[CertifiedKey], ca_file: &Path) -> Result<(), LoadError> {
    let longest_chain = keys.iter().map(chain_len).max().unwrap_or(0);
    let names = trust.subjects.iter();
    let names_len: usize = names.map(|name| name.as_ref().len() + ENTRY_OVERHEAD).sum();
    if longest_chain + names_len > MAX_CERTIFICATE_BYTES {
        return Err(LoadError::TooManyAuthorities(ca_file.into()));
    }
    Ok(())
}
