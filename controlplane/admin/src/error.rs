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

impl ApiError {
    #[must_use]
    pub fn new(error: String) -> ApiError {
        ApiError { error, ..ApiError::default() }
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
    fn code_is_sent_and_an_unknown_one_is_accepted() {
        let peer = "b".parse().unwrap();
        let error = ApiError::from(RoleCommandError::PeerNotInSync { peer });
        let json = serde_json::to_string(&error).unwrap();
        assert!(json.ends_with(r#""code":"peer_not_in_sync","peer":"b"}"#), "{json}");
        let later: ApiError =
            serde_json::from_str(&json.replace("peer_not_in_sync", "new")).unwrap();
        assert_eq!(later.code, Some(ErrorCode::Other));
    }
}
