//! The address of an etcd member.

use std::fmt;
use std::str::FromStr;

use hyper::Uri;
use thiserror::Error;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    secure: bool,
    host: String,
    port: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error(
    "invalid endpoint: expected https:// or http://, a host and a port, e.g. \"https://10.0.0.5:2379\""
)]
pub struct EndpointError;

impl Endpoint {
    #[must_use]
    pub fn is_secure(&self) -> bool {
        self.secure
    }

    /// Returns the host name or IP address. IPv6 addresses have no brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the host and port, formatted for the HTTP `Host` header.
    pub(crate) fn authority(&self) -> String {
        let Endpoint { host, port, .. } = self;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        let uri: Uri = text.parse().map_err(|_| EndpointError)?;
        let has_path_or_user = uri.path_and_query().is_some_and(|rest| rest.as_str() != "/")
            || uri.authority().is_some_and(|authority| authority.as_str().contains('@'));
        let secure = match uri.scheme_str() {
            Some("https") => true,
            Some("http") => false,
            _ => return Err(EndpointError),
        };
        let (Some(host), Some(port), false) = (uri.host(), uri.port_u16(), has_path_or_user) else {
            return Err(EndpointError);
        };
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        Ok(Endpoint { secure, host, port })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.secure { "https" } else { "http" };
        write!(f, "{scheme}://{}", self.authority())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_round_trips_through_text() {
        for text in ["http://10.0.0.5:2379", "https://etcd-1.example:2379", "http://[fd00::5]:1"] {
            let endpoint: Endpoint = text.parse().unwrap();
            assert_eq!(endpoint.to_string(), text);
            assert_eq!(endpoint.is_secure(), text.starts_with("https"));
        }
        let slash: Endpoint = "http://[fd00::5]:2379/".parse().unwrap();
        assert_eq!((slash.host(), slash.port()), ("fd00::5", 2379));
    }

    #[test]
    fn rejects_invalid_endpoints() {
        for text in
            ["", "10.0.0.5:2379", "http://10.0.0.5", "ftp://e:1", "http://e:1/v3", "http://u@e:1"]
        {
            assert_eq!(text.parse::<Endpoint>(), Err(EndpointError), "{text}");
        }
    }
}
