//! `[[cluster.pool]]`, as it is written.

use hw_profiles::strict::OneOrMore;
use serde::Deserialize;

use super::super::checks::{Payload, StatusSpec};
use super::super::direct::Forward;
use super::super::replay::ReplaySetting;

/// `[[cluster.pool]]`: servers to which `relay` services pass connections on.
#[derive(Debug, Clone, Deserialize)]
pub struct PoolSection {
    pub name: String,
    /// Service addresses from which connections to the servers are opened, beside the one that the client
    /// has come to.
    #[serde(default)]
    pub source: Vec<String>,
    /// `round_robin`, `least` or `source`: which server gets the next client.
    pub balance: Option<String>,
    /// `none`, `v1` or `v2`: the PROXY protocol's header, which tells a server who its client is.
    pub proxy_header: Option<String>,
    /// Whether connections are forwarded to the servers, packet by packet, instead of ending here; `direct`: and the
    /// servers answer clients themselves.
    #[serde(default)]
    pub forward: Forward,
    /// `true`, `http` or `plain`: whether another server goes on when a client's is lost.
    #[serde(default)]
    pub replay: ReplaySetting,
    /// The unanswered bytes of a client that are kept for that.
    pub replay_kib: Option<u32>,
    /// Whether the next backend must have the same `ETag` or `Last-Modified`.
    pub replay_validators: Option<bool>,
    /// The longest time that it may take to repeat what the client has.
    pub replay_pause_ms: Option<u32>,
    /// How long a server may take to accept a connection before the next one is tried.
    pub connect_timeout_ms: Option<u32>,
    /// Connections that each server may have at once; more wait.
    pub max_connections: Option<u32>,
    /// How long they do; 0: they are refused at once.
    pub queue_ms: Option<u32>,
    /// For so long a server that is up again gets less than its share.
    pub slow_start_s: Option<u32>,
    #[serde(default, rename = "backend")]
    pub backends: Vec<BackendSection>,
    /// `connect`, `http`, `https`, `tls`, `expect`, `mysql`, `postgres`, `redis`, `smtp` or `ldap`: what a
    /// server has to do so that it gets clients.
    pub check: Option<String>,
    /// Where it has to do that; where clients are sent when absent.
    pub check_port: Option<u32>,
    /// Time from one check to the next.
    pub check_every_ms: Option<u32>,
    pub check_timeout_ms: Option<u32>,
    /// Good checks in a row that bring a server up.
    pub check_rise: Option<u32>,
    /// Bad checks in a row that take it down.
    pub check_fall: Option<u32>,
    /// Of `http` and `https`: the request.
    pub check_method: Option<String>,
    pub check_path: Option<String>,
    /// Of `http`, `https` and `tls`: whom the request names.
    pub check_host: Option<String>,
    /// Of `http` and `https`: good answers.
    #[serde(default)]
    pub check_status: OneOrMore<StatusSpec>,
    /// Of `expect`: what the check sends, and what the answer must contain.
    pub check_send: Option<Payload>,
    pub check_expect: Option<Payload>,
    /// Of `mysql` and `postgres`: the user.
    pub check_user: Option<String>,
    /// Of `https`, in PEM: whose certificates are good; all are when absent.
    pub check_ca_file: Option<String>,
    /// `keep` or `reset`: what becomes of the connections to a server that went down.
    pub when_down: Option<String>,
    /// `keep` or `reset_backups`: what becomes of the connections to backups when another server is
    /// up again.
    pub when_up: Option<String>,
}

/// `[[cluster.pool.backend]]`: one server.
#[derive(Debug, Clone, Deserialize)]
pub struct BackendSection {
    pub name: String,
    /// Address and port.
    pub address: String,
    /// Its share of the connections, against the others'; 0: none.
    pub weight: Option<i64>,
    /// Whether it is tried only when others have failed.
    #[serde(default)]
    pub backup: bool,
    /// Connections that it may have at once, if not the pool's number.
    pub max_connections: Option<u32>,
    /// Of a name: how many of its addresses are servers of their own.
    pub servers: Option<u32>,
}
