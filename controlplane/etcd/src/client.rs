//! An HTTP client for etcd. Every request has a timeout.

use std::error::Error as _;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use contract::{Credential, credential::HIDDEN};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use rustls::pki_types::{InvalidDnsNameError, ServerName};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::endpoint::Endpoint;
use crate::gateway::{self, ResponseError};
use crate::proposer::{Operation, Reply};
use crate::tls::{Tls, TlsError};

/// Maximum size of a response body. A view takes only a few hundred bytes.
const MAX_RESPONSE_BYTES: usize = 256 * 1024;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Login {
    pub user: String,
    pub password: Credential<String>,
}

#[derive(Debug)]
pub(crate) struct ConnectionConfig {
    /// The members of the etcd cluster. Must not be empty.
    pub endpoints: Vec<Endpoint>,
    pub login: Option<Login>,
    /// TLS settings for `https` endpoints.
    pub tls: Option<Tls>,
    /// Timeout for each request.
    pub timeout: Duration,
}

/// The reason why a request failed. The request may still take effect.
#[derive(Debug, Error)]
pub(crate) enum ClientError {
    #[error("cannot connect: {0}")]
    Connect(io::Error),
    #[error("TLS handshake failed: {0}")]
    Tls(io::Error),
    #[error("cannot set up TLS: {0}")]
    TlsFiles(#[from] TlsError),
    #[error("cannot set up TLS: no CA certificate is configured")]
    NoTls,
    #[error("cannot set up TLS: invalid server name: {0}")]
    Name(#[from] InvalidDnsNameError),
    #[error("no response within {} ms", .0.as_millis())]
    Timeout(Duration),
    #[error("connection failed: {}", with_causes(.0))]
    Broken(#[from] hyper::Error),
    #[error("cannot build the request: {0}")]
    Request(#[from] hyper::http::Error),
    #[error("cannot read the response: {0}")]
    Body(Box<dyn std::error::Error + Send + Sync>),
    #[error("request refused with status {}: {reason}{}", .status.as_u16(), gateway::remedy(.status.as_u16(), .reason))]
    Refused { status: StatusCode, reason: String },
    #[error("{error}; the server sent: {excerpt}")]
    Response { error: ResponseError, excerpt: String },
}

/// Formats an error with its causes. TLS 1.3 rejects a client certificate only after the handshake, so the rejection
/// appears only in a cause.
fn with_causes(error: &hyper::Error) -> String {
    let (mut text, mut cause) = (error.to_string(), error.source());
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    text
}

type Sender = SendRequest<Full<Bytes>>;

/// A client that uses one connection at a time and rotates through the endpoints.
pub(crate) struct Client {
    config: Arc<ConnectionConfig>,
    index: usize,
    connection: Option<Sender>,
    token: Option<String>,
}

impl Client {
    pub fn new(config: Arc<ConnectionConfig>) -> Client {
        Client { config, index: 0, connection: None, token: None }
    }

    /// Returns a client with the same settings and its own connection.
    pub fn sibling(&self) -> Client {
        Client::new(Arc::clone(&self.config))
    }

    /// Returns the endpoint that the next request will use.
    pub fn endpoint(&self) -> &Endpoint {
        &self.config.endpoints[self.index]
    }

    /// Sends a request to the current endpoint. Switches to the next endpoint on failure.
    pub async fn execute(
        &mut self,
        key: &str,
        operation: &Operation,
    ) -> Result<Reply, ClientError> {
        let (path, body) = gateway::request(key, operation);
        let limit = self.config.timeout;
        let exchange = async {
            let response = read_body(self.post(path, body).await?).await?;
            gateway::parse_response(operation, &response).map_err(|error| ClientError::Response {
                error,
                excerpt: gateway::excerpt(&response),
            })
        };
        let outcome = timeout(limit, exchange).await.unwrap_or(Err(ClientError::Timeout(limit)));
        if outcome.is_err() {
            self.next_endpoint();
        }
        outcome
    }

    /// Watches `key` at the current endpoint, on a separate connection.
    pub async fn watch(&mut self, key: &str) -> Result<Incoming, ClientError> {
        let (path, body) = gateway::watch(key);
        let limit = self.config.timeout;
        let response = timeout(limit, self.post(path, body)).await;
        let outcome = response.unwrap_or(Err(ClientError::Timeout(limit)));
        if outcome.is_err() {
            self.next_endpoint();
        }
        outcome.map(Response::into_body)
    }

    /// Switches to the next endpoint and abandons any requests in flight.
    pub fn next_endpoint(&mut self) {
        self.connection = None;
        self.index = (self.index + 1) % self.config.endpoints.len();
    }

    /// Discards the token, so that the next request authenticates again. etcd invalidates tokens when it restarts, but
    /// a watch reports that error with status 200.
    pub fn clear_token(&mut self) {
        self.token = None;
    }

    async fn post(&mut self, path: &str, body: String) -> Result<Response<Incoming>, ClientError> {
        if let (Some(login), None) = (&self.config.login, &self.token) {
            let (path, body) = gateway::login(&login.user, login.password.expose());
            let response = read_body(self.send(path, body).await?).await?;
            // Even an invalid response can contain a token.
            let hidden = |error| ClientError::Response { error, excerpt: HIDDEN.into() };
            self.token = Some(gateway::token(&response).map_err(hidden)?);
        }
        self.send(path, body).await
    }

    async fn send(&mut self, path: &str, body: String) -> Result<Response<Incoming>, ClientError> {
        let endpoint = &self.config.endpoints[self.index];
        let mut connection = match self.connection.take() {
            Some(connection) if !connection.is_closed() => connection,
            _ => connect(endpoint, self.config.tls.as_ref()).await?,
        };
        connection.ready().await?;
        let request = Request::post(path)
            .header(HOST, endpoint.authority())
            .header(CONTENT_TYPE, "application/json");
        let request = match &self.token {
            Some(token) => request.header(AUTHORIZATION, token),
            None => request,
        };
        let response = connection.send_request(request.body(body.into())?).await?;
        self.connection = Some(connection);
        let status = response.status();
        if status == StatusCode::OK {
            return Ok(response);
        }
        if status.is_client_error() {
            // Tokens expire, and a permission change invalidates them. Authenticate again on the next request.
            self.token = None;
        }
        Err(ClientError::Refused {
            status,
            reason: gateway::error_message(&read_body(response).await?),
        })
    }
}

async fn connect(endpoint: &Endpoint, tls: Option<&Tls>) -> Result<Sender, ClientError> {
    let stream = TcpStream::connect((endpoint.host(), endpoint.port())).await;
    let stream = stream.map_err(ClientError::Connect)?;
    stream.set_nodelay(true).map_err(ClientError::Connect)?;
    if !endpoint.is_secure() {
        return http_handshake(stream).await;
    }
    let connector = tls.ok_or(ClientError::NoTls)?.connector()?;
    let name = ServerName::try_from(endpoint.host().to_owned())?;
    http_handshake(connector.connect(name, stream).await.map_err(ClientError::Tls)?).await
}

async fn http_handshake(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<Sender, ClientError> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // The task ends when the sender is dropped or the connection closes, which the next request detects.
    tokio::spawn(connection);
    Ok(sender)
}

async fn read_body(response: Response<Incoming>) -> Result<Bytes, ClientError> {
    let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
    Ok(body.map_err(ClientError::Body)?.to_bytes())
}
