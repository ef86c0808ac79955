//! The test setup for a script: the engine's configuration, with the overrides from the script's header.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use engine::addr::{Addr, Endpoint};
use engine::settings::{ServiceKind, ServiceSettings, Settings, SettingsBuilder};
use toml::{Table, Value};

use super::ip::Family;

/// The addresses of the shard and the peer, in that order.
const IPV4: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 77, 0, 100), Ipv4Addr::new(10, 77, 0, 9)];
const IPV6: [Ipv6Addr; 2] =
    [Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x100), Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 9)];
/// The port that the service listens on.
const SERVICE_PORT: u16 = 80;
/// The peer's port for the first flow. Each further flow uses the next port.
const PEER_PORT: u16 = 50_000;
/// The peer's default ISN. It is close to 2^32, so that sequence numbers wrap early.
const PEER_ISN: u32 = 0xffff_fff0;
/// The service kind whose behavior is controlled by the script.
const SCRIPTED_KIND: &str = "external";

pub struct Setup {
    pub config: Arc<Settings>,
    pub peer_isn: u32,
    /// Whether a guard screens segments before they reach the shard.
    pub guarded: bool,
    pub local: IpAddr,
    pub remote: IpAddr,
    /// The number of bytes added to the script's MTUs to make up for the larger IPv6 header.
    pub extra_mtu: u16,
}

/// Returns the IP versions to run a script with: the one in its header, or else both.
pub fn families(header: &Table) -> Result<Vec<Family>, String> {
    let Some(value) = header.get("peer").and_then(|peer| peer.get("family")) else {
        return Ok(Family::ALL.to_vec());
    };
    let family = value.as_str().and_then(Family::from_name);
    Ok(vec![
        family
            .ok_or_else(|| format!("invalid peer.family {value}: expected \"ipv4\" or \"ipv6\""))?,
    ])
}

impl Setup {
    /// Builds the setup from a script header. `[peer]` configures the runner, `[service]` configures the service under
    /// test, and all other keys override the engine's configuration.
    pub fn new(header: &Table, family: Family) -> Result<Setup, String> {
        // A script that runs with both IP versions needs the same segment size despite the different header sizes.
        let needs_extra_mtu = families(header)?.len() > 1 && family == Family::V6;
        let extra_mtu =
            if needs_extra_mtu { Family::V6.header_len() - Family::V4.header_len() } else { 0 }
                as u16;
        let mut header = header.clone();
        let peer = table(header.remove("peer"))?;
        let service = service(table(header.remove("service"))?)?;
        let mut config = settings(header)?;
        config.services = vec![service];
        config.mtu += extra_mtu;
        let config = config.build().map_err(|error| error.to_string())?;
        let peer_isn = match peer.get("isn") {
            None => PEER_ISN,
            Some(value) => {
                let isn = value.as_integer().and_then(|isn| u32::try_from(isn).ok());
                isn.ok_or("invalid peer.isn: expected an unsigned 32-bit integer")?
            }
        };
        let [local, remote] = match family {
            Family::V4 => IPV4.map(IpAddr::from),
            Family::V6 => IPV6.map(IpAddr::from),
        };
        let guarded = peer.get("guarded").and_then(Value::as_bool).unwrap_or(false);
        Ok(Setup { config, peer_isn, guarded, local, remote, extra_mtu })
    }

    /// Returns the endpoints of flow `index`, with the shard's first.
    pub fn endpoints(&self, index: u16) -> (Endpoint, Endpoint) {
        let endpoint = |address: IpAddr, port| Endpoint::new(Addr::from(address), port);
        (endpoint(self.local, SERVICE_PORT), endpoint(self.remote, PEER_PORT + index))
    }
}

/// Returns the engine's default settings with smaller memory limits, and with `changes` applied.
fn settings(changes: Table) -> Result<SettingsBuilder, String> {
    let mut config = SettingsBuilder::default().with(|it| {
        it.max_connections = 16;
        it.pool_blocks = 4096;
        it.tx_segments = 4096;
        it.isn_key = *b"a key for script";
    });
    for (key, value) in changes {
        let invalid = |error| format!("invalid {key}: {error}");
        match key.as_str() {
            "isn_key" => config.isn_key = value.try_into().map_err(invalid)?,
            "mtu" => config.mtu = value.try_into().map_err(invalid)?,
            "tcp" => config.tcp = value.try_into().map_err(invalid)?,
            "tx_segments" => config.tx_segments = value.try_into().map_err(invalid)?,
            _ => return Err(format!("unknown header key {key}")),
        }
    }
    Ok(config)
}

fn service(mut changes: Table) -> Result<ServiceSettings, String> {
    let scripted = changes.get("kind").is_none_or(|kind| kind.as_str() == Some(SCRIPTED_KIND));
    if scripted {
        changes.remove("kind");
    }
    let mut service =
        overlay(&ServiceSettings::new("script", SERVICE_PORT, ServiceKind::Echo), changes)?;
    if scripted {
        service.kind = ServiceKind::External;
    }
    Ok(service)
}

/// Returns a copy of `base` with the fields in `changes` overridden.
fn overlay<T>(base: &T, changes: Table) -> Result<T, String>
where
    T: serde::Serialize + serde::de::DeserializeOwned,
{
    let mut fields = Table::try_from(base).map_err(|error| error.to_string())?;
    merge(&mut fields, changes);
    fields.try_into().map_err(|error: toml::de::Error| error.to_string())
}

fn merge(fields: &mut Table, changes: Table) {
    for (key, change) in changes {
        match (fields.get_mut(&key), change) {
            (Some(Value::Table(inner)), Value::Table(change)) => merge(inner, change),
            (_, change) => {
                fields.insert(key, change);
            }
        }
    }
}

fn table(value: Option<Value>) -> Result<Table, String> {
    match value {
        None => Ok(Table::new()),
        Some(Value::Table(table)) => Ok(table),
        Some(other) => Err(format!("expected a table, found {other}")),
    }
}
