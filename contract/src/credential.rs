//! Configured values that can contain a password or a token.

use std::fmt;

use serde::{Serialize, Serializer};

/// What every output shows instead of a credential.
pub const HIDDEN: &str = "(hidden)";

/// A value that is neither printed nor serialized.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Credential<T>(T);

impl<T> Credential<T> {
    pub const fn new(value: T) -> Credential<T> {
        Credential(value)
    }

    /// Returns the value for its intended use. It must not reach a log, an error or a command's output.
    pub fn expose(&self) -> &T {
        &self.0
    }
}

impl Credential<Vec<String>> {
    /// Returns the first word of a command line. Only its arguments can be secret.
    #[must_use]
    pub fn program(&self) -> &str {
        self.0.first().map_or("", String::as_str)
    }
}

impl<T: for<'a> From<&'a str>> From<&str> for Credential<T> {
    fn from(text: &str) -> Credential<T> {
        Credential(text.into())
    }
}

impl<T> fmt::Debug for Credential<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HIDDEN)
    }
}

impl<T> Serialize for Credential<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(HIDDEN)
    }
}
