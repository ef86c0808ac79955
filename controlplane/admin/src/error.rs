//! The body of an error response.

pub use controlplane::ErrorCode;
use controlplane::RoleCommandError;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{error}")]
pub struct ApiError {
    pub error: String,
    /// Position of the error in the filter expression, starting at 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub column: Option<usize>,
    /// Why a role command was rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<ErrorCode>,
    /// The node that `code` refers to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
}

/// The messages of the releases that send no code, as the text before and after the peer's name. The list is frozen.
const OLD_MESSAGES: [(ErrorCode, &str, &str); 7] = [
    (ErrorCode::Busy, "a change of roles is under way", ";"),
    (ErrorCode::Busy, "a role change is in progress", ";"),
    (ErrorCode::PeerUnreachable, "", " is not heard well on both link and service LAN"),
    (ErrorCode::PeerUnreachable, "cannot switch over to ", ": it is unreachable"),
    (ErrorCode::PeerNotInSync, "cannot switch over to ", ": it does not hold the state"),
    (ErrorCode::PeerNotInSync, "", " does not hold the state, so"),
    (ErrorCode::PeerDrained, "", " is drained; run `holdfast undrain`"),
];

impl ApiError {
    #[must_use]
    pub fn new(error: String) -> ApiError {
        ApiError { error, ..ApiError::default() }
    }

    /// Derives the code if the error comes from an older node.
    #[must_use]
    pub fn with_code(mut self) -> ApiError {
        for (code, before, after) in OLD_MESSAGES {
            let rest = self.error.strip_prefix(before).filter(|_| self.code.is_none());
            if let Some((peer, _)) = rest.and_then(|rest| rest.split_once(after)) {
                (self.code, self.peer) = (Some(code), (!peer.is_empty()).then(|| peer.into()));
            }
        }
        self
    }
}

impl From<RoleCommandError> for ApiError {
    fn from(error: RoleCommandError) -> ApiError {
        let (code, peer) = error.code();
        let peer = peer.map(|name| name.to_string());
        ApiError { code: Some(code), peer, ..ApiError::new(error.to_string()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_is_sent_and_is_derived_only_if_it_is_missing() {
        let peer = "b".parse().unwrap();
        let error = ApiError::from(RoleCommandError::PeerNotInSync { peer });
        let json = serde_json::to_string(&error).unwrap();
        assert!(json.ends_with(r#""code":"peer_not_in_sync","peer":"b"}"#), "{json}");
        let old =
            ApiError::new("cannot switch over to b: it does not hold the state; retry".into())
                .with_code();
        assert_eq!((old.code, old.peer), (error.code, error.peer));
        let later: ApiError =
            serde_json::from_str(&json.replace("peer_not_in_sync", "new")).unwrap();
        assert_eq!(later.with_code().code, Some(ErrorCode::Other));
    }
}
