//! Splits PEM text into sections (RFC 7468).

use base64::prelude::{BASE64_STANDARD, Engine as _};
use zeroize::Zeroizing;

use crate::Problem;

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
const HYPHENS: &[u8] = b"-----";
/// The length of a full line of Base64.
const LINE_LEN: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Certificate,
    Crl,
    Pkcs1Key,
    Pkcs8Key,
    Sec1Key,
    EncryptedKey,
    /// `openssl ecparam -genkey` writes this before a key, which names the same curve.
    Curve,
    /// A known type that has no effect on authentication.
    Other,
}

impl Kind {
    fn from_label(label: &[u8]) -> Result<Kind, Problem> {
        Ok(match label {
            b"CERTIFICATE" | b"X509 CERTIFICATE" => Kind::Certificate,
            b"X509 CRL" => Kind::Crl,
            b"RSA PRIVATE KEY" => Kind::Pkcs1Key,
            b"PRIVATE KEY" => Kind::Pkcs8Key,
            b"EC PRIVATE KEY" => Kind::Sec1Key,
            b"ENCRYPTED PRIVATE KEY" => Kind::EncryptedKey,
            b"EC PARAMETERS" => Kind::Curve,
            b"DH PARAMETERS"
            | b"X9.42 DH PARAMETERS"
            | b"PUBLIC KEY"
            | b"RSA PUBLIC KEY"
            | b"CERTIFICATE REQUEST"
            | b"NEW CERTIFICATE REQUEST" => Kind::Other,
            _ => return Err(Problem::Label),
        })
    }

    pub fn is_key(self) -> bool {
        matches!(self, Kind::Pkcs1Key | Kind::Pkcs8Key | Kind::Sec1Key | Kind::EncryptedKey)
    }
}

pub(crate) struct Section {
    pub kind: Kind,
    /// The number of the BEGIN line.
    pub line: usize,
    pub der: Zeroizing<Vec<u8>>,
}

/// Returns all sections, or the first problem with its line number.
pub(crate) fn sections(text: &[u8]) -> Result<Vec<Section>, (usize, Problem)> {
    let (mut sections, mut lines) = (Vec::new(), lines(text));
    // A vector that reallocates does not wipe its old allocation.
    let mut body = Zeroizing::new(Vec::with_capacity(text.len()));
    let mut remainder = None;
    while let Some((begin, line)) = remainder.take().or_else(|| lines.next()) {
        let line = line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line);
        let Some((label, [])) = boundary(line, b"BEGIN ") else {
            check_comment(line.trim_ascii()).map_err(|problem| (begin, problem))?;
            continue;
        };
        let mut kind = Kind::from_label(label).map_err(|problem| (begin, problem))?;
        body.clear();
        while remainder.is_none() {
            let (number, line) = lines.next().ok_or((begin, Problem::MissingEnd))?;
            let characters = line.iter().filter(|byte| !byte.is_ascii_whitespace());
            match boundary(line, b"END ") {
                // Concatenation continues this line if the first file has no final newline.
                Some((end, rest)) if end == label => remainder = Some((number, rest)),
                _ if contains(line, b"--") => return Err((begin, Problem::MissingEnd)),
                _ if kind.is_key() && is_encryption_header(line) => kind = Kind::EncryptedKey,
                _ if characters.clone().all(is_base64) => body.extend(characters),
                _ => return Err((number, Problem::Base64)),
            }
        }
        let mut der = Zeroizing::new(Vec::new());
        BASE64_STANDARD.decode_vec(&*body, &mut der).map_err(|_| (begin, Problem::Base64))?;
        sections.push(Section { kind, line: begin, der });
    }
    Ok(sections)
}

/// Returns the numbered lines, which end with LF, CRLF or CR.
fn lines(text: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    // Some programs end a text file with NUL or Ctrl-Z.
    let text = text.strip_suffix(b"\0").or(text.strip_suffix(b"\x1a")).unwrap_or(text);
    let lines = text.split(|&byte| byte == b'\n').map(<[u8]>::trim_ascii_end);
    (1..).zip(lines.flat_map(|line| line.split(|&byte| byte == b'\r')).map(<[u8]>::trim_ascii_end))
}

/// Returns the label of a BEGIN or END line, and the text after its closing hyphens.
fn boundary<'a>(line: &'a [u8], keyword: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let rest = line.strip_prefix(HYPHENS)?.strip_prefix(keyword)?;
    let (label, rest) = rest.split_at(rest.iter().position(|&byte| byte == b'-')?);
    Some((label, rest.strip_prefix(HYPHENS)?))
}

/// Text between sections is allowed (RFC 7468 2), unless it could be part of a damaged section.
fn check_comment(line: &[u8]) -> Result<(), Problem> {
    // Fingerprints and underlines also consist of Base64 characters, but do not mix cases.
    let is_data = |word: &[u8]| {
        word.len() >= LINE_LEN
            && word.iter().any(u8::is_ascii_lowercase)
            && word.iter().any(u8::is_ascii_uppercase)
            && word.iter().all(is_base64)
    };
    if line.iter().any(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace()) {
        Err(Problem::Binary)
    } else if line.starts_with(b"#") {
        Ok(())
    } else if contains(line, b"-BEGIN") {
        Err(Problem::Boundary)
    } else if contains(line, b"--END") || line.split(u8::is_ascii_whitespace).any(is_data) {
        Err(Problem::MissingBegin)
    } else {
        Ok(())
    }
}

/// Recognizes OpenSSL's traditional key encryption (RFC 1421 4.6).
fn is_encryption_header(line: &[u8]) -> bool {
    line.starts_with(b"Proc-Type:") || line.starts_with(b"DEK-Info:")
}

fn is_base64(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || b"+/=".contains(byte)
}

fn contains(line: &[u8], text: &[u8]) -> bool {
    line.windows(text.len()).any(|window| window == text)
}
