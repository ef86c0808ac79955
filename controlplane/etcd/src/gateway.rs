//! Encodes requests for etcd's JSON gateway and decodes its responses.
//!
//! The gateway is built into etcd, under `/v3` since v3.4. It accepts the same requests as the gRPC port, with bytes
//! encoded in base64 and numbers as strings.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::{Value, json};
use thiserror::Error;

use crate::proposer::{Operation, Reply};

const MAX_EXCERPT_CHARS: usize = 200;

#[derive(Debug, Error)]
pub enum ResponseError {
    #[error("invalid etcd response: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("invalid base64 in the etcd response: {0}")]
    Bytes(#[from] base64::DecodeError),
    #[error("invalid etcd response: the transaction failed, but the current value is missing")]
    Incomplete,
}

/// Returns the path and body of a request that operates on `key`.
pub fn request(key: &str, operation: &Operation) -> (&'static str, String) {
    let key = STANDARD.encode(key);
    let (compare, next) = match operation {
        // Reads are linearizable by default.
        Operation::Read => return ("/v3/kv/range", json!({ "key": key }).to_string()),
        Operation::TestWrite => {
            let never = json!({ "key": key, "target": "CREATE", "result": "LESS",
                "create_revision": "0" });
            (never, &Vec::new())
        }
        Operation::Create(value) => {
            let absent = json!({ "key": key, "target": "CREATE", "result": "EQUAL",
                "create_revision": "0" });
            (absent, value)
        }
        Operation::Swap { expected, next } => {
            let same = json!({ "key": key, "target": "VALUE", "result": "EQUAL",
                "value": STANDARD.encode(expected) });
            (same, next)
        }
    };
    let body = json!({
        "compare": [compare],
        "success": [{ "request_put": { "key": key, "value": STANDARD.encode(next) } }],
        "failure": [{ "request_range": { "key": key } }],
    });
    ("/v3/kv/txn", body.to_string())
}

pub fn watch(key: &str) -> (&'static str, String) {
    ("/v3/watch", json!({ "create_request": { "key": STANDARD.encode(key) } }).to_string())
}

pub fn login(user: &str, password: &str) -> (&'static str, String) {
    ("/v3/auth/authenticate", json!({ "name": user, "password": password }).to_string())
}

#[derive(Deserialize)]
struct Range {
    #[serde(default)]
    kvs: Vec<KeyValue>,
}

#[derive(Deserialize)]
struct KeyValue {
    #[serde(default)]
    value: String,
}

#[derive(Deserialize)]
struct Transaction {
    #[serde(default)]
    succeeded: bool,
    #[serde(default)]
    responses: Vec<Response>,
}

#[derive(Deserialize)]
struct Response {
    response_range: Option<Range>,
}

/// Parses the response to a read or a transaction.
pub fn parse_response(operation: &Operation, body: &[u8]) -> Result<Reply, ResponseError> {
    if *operation == Operation::Read {
        return parse_range(serde_json::from_slice(body)?);
    }
    let transaction: Transaction = serde_json::from_slice(body)?;
    if transaction.succeeded {
        return Ok(Reply::Written);
    }
    let range = transaction.responses.into_iter().find_map(|response| response.response_range);
    parse_range(range.ok_or(ResponseError::Incomplete)?)
}

fn parse_range(range: Range) -> Result<Reply, ResponseError> {
    let value = range.kvs.first().map(|pair| STANDARD.decode(&pair.value)).transpose()?;
    Ok(Reply::Value(value))
}

pub fn token(body: &[u8]) -> Result<String, ResponseError> {
    #[derive(Deserialize)]
    struct Token {
        token: String,
    }
    Ok(serde_json::from_slice::<Token>(body)?.token)
}

/// Extracts the message from an error response. The gateway itself, and proxies, respond with plain text.
pub fn error_message(body: &[u8]) -> String {
    let json = serde_json::from_slice::<Value>(body).ok();
    let text = json.as_ref().and_then(|json| json.get("error").or(json.get("message"))?.as_str());
    excerpt(text.map_or(body, str::as_bytes))
}

/// Returns the beginning of a response as one line, which is safe to print.
pub fn excerpt(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let words = text.split(|letter: char| letter.is_whitespace() || letter.is_control());
    let line = Vec::from_iter(words.filter(|word| !word.is_empty())).join(" ");

    match line.char_indices().nth(MAX_EXCERPT_CHARS) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None if line.is_empty() => "empty response".into(),
        None => line,
    }
}

/// Returns the remedy for a refusal that `etcdctl endpoint health` does not explain, preceded by a semicolon.
pub fn remedy(status: u16, reason: &str) -> &'static str {
    if status == 404 {
        "; set `enable-grpc-gateway: true` in etcd's configuration, and use its --listen-client-http-urls if it has any"
    } else if reason.contains("CommonName") {
        "; give register.cert_file a certificate without a common name, and log in with register.user"
    } else if reason.contains("database space exceeded") {
        "; compact and defragment etcd, and then run `etcdctl alarm disarm`"
    } else if reason.contains("permission denied") {
        "; let register.user read and write the keys under register.prefix"
    } else {
        ""
    }
}

/// Returns whether a line of a watch stream indicates that the watch is still active.
pub fn is_watch_active(line: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Line {
        result: Option<WatchResult>,
    }
    #[derive(Deserialize)]
    struct WatchResult {
        #[serde(default)]
        canceled: bool,
    }
    let line = serde_json::from_slice::<Line>(line).ok().and_then(|line| line.result);
    line.is_some_and(|watched| !watched.canceled)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "/holdfast/lab/view";

    fn swap() -> Operation {
        Operation::Swap { expected: b"before".to_vec(), next: b"after".to_vec() }
    }

    #[test]
    fn read_is_linearizable() {
        let (path, body) = request(KEY, &Operation::Read);
        assert_eq!(
            (path, body.as_str()),
            ("/v3/kv/range", r#"{"key":"L2hvbGRmYXN0L2xhYi92aWV3"}"#)
        );
    }

    #[test]
    fn swap_compares_value_and_reads_it_on_failure() {
        let (path, body) = request(KEY, &swap());
        assert_eq!(path, "/v3/kv/txn");
        let body: Value = serde_json::from_str(&body).unwrap();
        assert_eq!(body["compare"][0]["target"], "VALUE");
        assert_eq!(body["compare"][0]["value"], STANDARD.encode("before"));
        let put = STANDARD.decode(body["success"][0]["request_put"]["value"].as_str().unwrap());
        assert_eq!(put.unwrap(), b"after");
        assert_eq!(body["failure"][0]["request_range"]["key"], STANDARD.encode(KEY));
    }

    /// The responses are in the format that etcd 3.4 produces.
    #[test]
    fn parses_etcd_responses() {
        let header =
            r#""header":{"cluster_id":"1","member_id":"2","revision":"3","raft_term":"4"}"#;
        let range = format!(r#"{{{header},"kvs":[{{"key":"YQ==","value":"Yg=="}}],"count":"1"}}"#);
        let present = Reply::Value(Some(b"b".to_vec()));
        assert_eq!(parse_response(&Operation::Read, range.as_bytes()).unwrap(), present);
        let empty = format!("{{{header}}}");
        assert_eq!(parse_response(&Operation::Read, empty.as_bytes()).unwrap(), Reply::Value(None));
        let written =
            format!(r#"{{{header},"succeeded":true,"responses":[{{"response_put":{{}}}}]}}"#);
        assert_eq!(parse_response(&swap(), written.as_bytes()).unwrap(), Reply::Written);
        let conflict = format!(r#"{{{header},"responses":[{{"response_range":{range}}}]}}"#);
        assert_eq!(parse_response(&swap(), conflict.as_bytes()).unwrap(), present);
        let bare = parse_response(&swap(), empty.as_bytes());
        assert!(
            matches!(bare, Err(ResponseError::Incomplete)),
            "a failed transaction must include the current value"
        );
        assert!(parse_response(&Operation::Read, b"<html>").is_err());
    }

    #[test]
    fn extracts_error_message() {
        let both =
            br#"{"error":"etcdserver: no leader","message":"etcdserver: no leader","code":14}"#;
        assert_eq!(error_message(both), "etcdserver: no leader");
        assert_eq!(error_message(br#"{"code":7,"message":"denied"}"#), "denied");
        assert_eq!(error_message(b"404 page\r\n\x1b not found\n"), "404 page not found");
        assert_eq!(error_message(br#"{"message":"two\nlines"}"#), "two lines");
        assert_eq!(error_message(b""), "empty response");
        assert_eq!(error_message(&[0xff; 999]).chars().count(), MAX_EXCERPT_CHARS + 1);
    }

    #[test]
    fn watch_ends_when_it_is_canceled_or_fails() {
        assert!(is_watch_active(br#"{"result":{"header":{},"created":true}}"#));
        assert!(is_watch_active(br#"{"result":{"header":{},"events":[{"kv":{}}]}}"#));
        assert!(!is_watch_active(br#"{"result":{"canceled":true,"compact_revision":"9"}}"#));
        assert!(!is_watch_active(br#"{"error":{"message":"no leader"}}"#));
        assert!(!is_watch_active(b""));
    }
}
