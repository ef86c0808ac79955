//! Reads certificates, private keys and revocation lists from PEM files.
//!
//! The parser of rustls skips whatever it does not recognize, so a damaged line can silently remove a CA or a
//! revocation list. Here, every section is either used or reported with its line.

mod error;
mod syntax;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use zeroize::Zeroizing;

pub use error::{PemError, Problem};
use syntax::{Kind, Section};

/// Sufficient for a revocation list with a million entries.
const MAX_FILE_BYTES: u64 = 128 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    pub file: PathBuf,
    pub line: usize,
}

impl fmt::Display for Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} at line {}", self.file.display(), self.line)
    }
}

/// Reads a set of files that belong together. A file can have several roles, and is read only once.
#[derive(Default)]
pub struct PemReader(Vec<Entry>);

struct Entry {
    location: Location,
    section: Section,
    is_used: bool,
}

impl PemReader {
    /// Returns the certificates in a file.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid, or has no certificate.
    pub fn certificates(
        &mut self,
        file: &Path,
    ) -> Result<Vec<(Location, CertificateDer<'static>)>, PemError> {
        self.all(file, Kind::Certificate, PemError::NoCertificate)
    }

    /// Returns the revocation lists in a file.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid, or has no list.
    pub fn crls(
        &mut self,
        file: &Path,
    ) -> Result<Vec<(Location, CertificateRevocationListDer<'static>)>, PemError> {
        self.all(file, Kind::Crl, PemError::NoCrl)
    }

    /// Returns the private key in a file.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid, or does not have exactly one unencrypted key.
    pub fn key(&mut self, file: &Path) -> Result<PrivateKeyDer<'static>, PemError> {
        let keys = self.take(file, Kind::is_key)?;
        let Entry { location, section, .. } =
            keys.first().ok_or_else(|| PemError::NoKey(file.into()))?;
        if let Some(second) = keys.iter().find(|key| key.section.der != section.der) {
            return Err(PemError::SecondKey(second.location.clone()));
        }
        match section.kind {
            Kind::Pkcs1Key => Ok(PrivateKeyDer::Pkcs1(section.der.to_vec().into())),
            Kind::Pkcs8Key => Ok(PrivateKeyDer::Pkcs8(section.der.to_vec().into())),
            Kind::Sec1Key => Ok(PrivateKeyDer::Sec1(section.der.to_vec().into())),
            _ => Err(PemError::EncryptedKey(location.clone())),
        }
    }

    /// Returns a warning for each section that was not used, unless it is a copy of one that was.
    ///
    /// # Errors
    /// Fails if a revocation list was not used, because its certificates would be accepted.
    pub fn finish(self) -> Result<Vec<String>, PemError> {
        let used = self.0.iter().filter(|entry| entry.is_used);
        let used: BTreeSet<_> = used.map(|entry| &entry.section.der[..]).collect();
        let mut warnings = Vec::new();
        for Entry { location, section, .. } in &self.0 {
            let what = match section.kind {
                _ if used.contains(&section.der[..]) => continue,
                Kind::Curve => continue,
                Kind::Crl => return Err(PemError::UnusedCrl(location.clone())),
                Kind::Certificate => "certificate",
                Kind::Other => "section",
                _ => "private key",
            };
            warnings.push(format!("the {what} in {location} is not used"));
        }
        Ok(warnings)
    }

    fn all<T: From<Vec<u8>>>(
        &mut self,
        file: &Path,
        kind: Kind,
        missing: fn(PathBuf) -> PemError,
    ) -> Result<Vec<(Location, T)>, PemError> {
        let entries = self.take(file, |found| found == kind)?;
        if entries.is_empty() {
            return Err(missing(file.into()));
        }
        Ok(entries.iter().map(|it| (it.location.clone(), it.section.der.to_vec().into())).collect())
    }

    /// Returns the wanted sections of a file, and marks them as used.
    fn take(
        &mut self,
        file: &Path,
        is_wanted: impl Fn(Kind) -> bool,
    ) -> Result<Vec<&Entry>, PemError> {
        if self.0.iter().all(|entry| entry.location.file != file) {
            let at = |line| Location { file: file.into(), line };
            let text = read(file).map_err(|error| PemError::Unreadable(file.into(), error))?;
            let sections = syntax::sections(&text)
                .map_err(|(line, problem)| PemError::Invalid(at(line), problem))?;
            for section in sections {
                self.0.push(Entry { location: at(section.line), section, is_used: false });
            }
        }
        let mut taken = Vec::new();
        for entry in &mut self.0 {
            if entry.location.file == file && is_wanted(entry.section.kind) {
                entry.is_used = true;
                taken.push(&*entry);
            }
        }
        Ok(taken)
    }
}

impl fmt::Debug for PemReader {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_list().entries(self.0.iter().map(|entry| &entry.location)).finish()
    }
}

fn read(file: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    let metadata = fs::metadata(file)?;
    // Reading a pipe or a device might never end.
    if !metadata.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    if metadata.len() > MAX_FILE_BYTES {
        let limit = MAX_FILE_BYTES >> 20;
        return Err(io::Error::other(format!("the file exceeds the limit of {limit} MiB")));
    }
    fs::read(file).map(Zeroizing::new)
}
