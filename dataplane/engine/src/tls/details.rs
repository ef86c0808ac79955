//! The negotiated properties of a TLS session.

use super::Version;
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};

/// The negotiated properties of a TLS session. Each string is empty if its value is unknown, and has at most
/// [`MAX_TEXT_BYTES`](Self::MAX_TEXT_BYTES) bytes. The names come from the client, so they must be escaped for display.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Details {
    pub version: Version,
    /// The cipher suite, as OpenSSL names it.
    pub cipher_suite: String,
    /// The server name that the client requested (RFC 6066 3).
    pub server_name: String,
    /// The application protocol (RFC 7301).
    pub alpn: String,
    /// The common name in the client's verified certificate, or `None` if it has no certificate.
    pub client_name: Option<String>,
    /// Whether the session was resumed from a ticket.
    pub is_resumed: bool,
}

impl Details {
    pub const MAX_TEXT_BYTES: usize = u8::MAX as usize;

    pub(super) fn truncate(&mut self) {
        let texts = [&mut self.cipher_suite, &mut self.server_name, &mut self.alpn];
        for text in texts.into_iter().chain(&mut self.client_name) {
            text.truncate(text.floor_char_boundary(Self::MAX_TEXT_BYTES));
        }
    }
}

impl Snapshot for Details {
    fn save(&self, out: &mut Writer<'_>) {
        out.u8(self.version as u8);
        out.bool(self.is_resumed);
        out.bool(self.client_name.is_some());
        let client_name = self.client_name.as_deref().unwrap_or_default();
        for text in [&self.cipher_suite, &self.server_name, &self.alpn, client_name] {
            let text = &text[..text.floor_char_boundary(Self::MAX_TEXT_BYTES)];
            out.u8(text.len() as u8);
            out.raw(text.as_bytes());
        }
    }

    fn restore(input: &mut Reader<'_>) -> Result<Details, SnapshotError> {
        let version = input.one_of(&Version::ALL, "TLS version")?;
        let is_resumed = input.bool("TLS resumption flag")?;
        let has_certificate = input.bool("TLS client certificate flag")?;
        let mut text = |what| {
            let len = input.u8(what)?;
            let text = str::from_utf8(input.raw(len.into(), what)?);
            text.map(str::to_owned).map_err(|_| input.invalid(what, len.into()))
        };
        Ok(Details {
            version,
            cipher_suite: text("TLS cipher suite")?,
            server_name: text("TLS server name")?,
            alpn: text("TLS application protocol")?,
            client_name: Some(text("TLS client name")?).filter(|_| has_certificate),
            is_resumed,
        })
    }
}
