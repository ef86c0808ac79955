//! One connection to etcd, and requests over it. Each has a time limit.

use std::error::Error as _;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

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

/// The longest answer that is read. A view has a few hundred bytes.
const MAX_RESPONSE_BYTES: usize = 256 * 1024;

/// Credentials for etcd.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    pub user: String,
    pub password: String,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("user", &self.user).finish_non_exhaustive()
    }
}

/// What is common to all connections of a node.
#[derive(Debug)]
pub(crate) struct ConnectionConfig {
    /// Members of one etcd cluster; at least one.
    pub endpoints: Vec<Endpoint>,
    pub login: Option<Login>,
    /// For `https` endpoints.
    pub tls: Option<Tls>,
    /// How long an answer may take.
    pub timeout: Duration,
}

/// Why a request has no answer. It may still take effect.
#[derive(Debug, Error)]
pub(crate) enum ClientError {
    #[error("cannot connect: {0}")]
    Connect(io::Error),
    #[error("no TLS with it: {0}")]
    Tls(io::Error),
    #[error("no TLS with it: {0}")]
    TlsFiles(#[from] TlsError),
    #[error("no TLS with it: nothing says whom to believe")]
    NoTls,
    #[error("no TLS with it: its name is no name: {0}")]
    Name(#[from] InvalidDnsNameError),
    #[error("no answer within {} ms", .0.as_millis())]
    Timeout(Duration),
    #[error("the connection broke: {}", with_causes(.0))]
    Broken(#[from] hyper::Error),
    #[error("cannot ask: {0}")]
    Request(#[from] hyper::http::Error),
    #[error("the answer could not be read: {0}")]
    Body(Box<dyn std::error::Error + Send + Sync>),
    #[error("refused with status {}: {reason}", .status.as_u16())]
    Refused { status: StatusCode, reason: String },
    #[error(transparent)]
    Response(#[from] ResponseError),
}

/// Appends the causes. TLS 1.3 refuses a client certificate after the handshake, so only they show that.
fn with_causes(error: &hyper::Error) -> String {
    let (mut text, mut cause) = (error.to_string(), error.source());
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    text
}

type Sender = SendRequest<Full<Bytes>>;

/// One connection at a time, to one endpoint after the other.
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

    /// A client for a connection beside this one.
    pub fn sibling(&self) -> Client {
        Client::new(Arc::clone(&self.config))
    }

    /// Where the next request goes.
    pub fn endpoint(&self) -> &Endpoint {
        &self.config.endpoints[self.index]
    }

    /// Asks the current endpoint. A failure moves on to the next one.
    pub async fn execute(
        &mut self,
        key: &str,
        operation: &Operation,
    ) -> Result<Reply, ClientError> {
        let (path, body) = gateway::request(key, operation);
        let limit = self.config.timeout;
        let exchange = async {
            let response = self.post(path, body).await?;
            Ok(gateway::parse_response(operation, &read_body(response).await?)?)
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

    /// Moves on to the next endpoint, and abandons requests in flight.
    pub fn next_endpoint(&mut self) {
        self.connection = None;
        self.index = (self.index + 1) % self.config.endpoints.len();
    }

    /// Asks for a new token before the next request. etcd forgets tokens when it starts anew, and a
    /// watch says so with status 200.
    pub fn clear_token(&mut self) {
        self.token = None;
    }

    async fn post(&mut self, path: &str, body: String) -> Result<Response<Incoming>, ClientError> {
        if let (Some(login), None) = (&self.config.login, &self.token) {
            let (path, body) = gateway::login(&login.user, &login.password);
            let token = gateway::token(&read_body(self.send(path, body).await?).await?)?;
            self.token = Some(token);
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
            // Tokens expire, and end with a change of rights; the next request begins with a new one.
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
    // It ends with the sender, or by itself: then the next request finds out.
    tokio::spawn(connection);
    Ok(sender)
}

async fn read_body(response: Response<Incoming>) -> Result<Bytes, ClientError> {
    let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
    Ok(body.map_err(ClientError::Body)?.to_bytes())
}
