//! The clients and paths that a node lists in its heartbeats.

use std::net::IpAddr;

use super::path::{self, ClientPath, PathKind};
use crate::message::codec::{Reader, Writer};

pub(super) const LISTED: usize = 8;

/// A connected client, and the service that it uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Client {
    pub address: IpAddr,
    /// The index of the VIP in the configuration.
    pub vip: u8,
    pub port: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Entry {
    pub client: Client,
    pub path: ClientPath,
    /// The sender fails the test because of this client.
    pub is_failed: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sample(pub(super) [Option<Entry>; LISTED]);

impl Sample {
    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.0.iter().flatten()
    }

    /// Returns a client because of which the node fails the test.
    #[must_use]
    pub fn failed_client(&self) -> Option<IpAddr> {
        self.entries().find(|entry| entry.is_failed).map(|entry| entry.client.address)
    }

    pub(crate) fn write(&self, out: &mut Writer) {
        out.put(&[self.entries().count() as u8]);
        for &Entry { client, path, is_failed } in self.entries() {
            out.put(&path::octets(client.address));
            out.put(&[client.vip, path.kind as u8]);
            out.put(&[path.is_diverted, path.is_confirmed, is_failed].map(u8::from));
            out.u16(client.port);
            out.u16(path.home);
            out.u64(path.gateways);
        }
    }

    /// Returns `None` if the input is truncated.
    pub(crate) fn read(input: &mut Reader<'_>) -> Option<Sample> {
        use PathKind::{Absent, Attached, Blocked, Default, Learned, Static};
        let mut sample = Sample::default();
        for entry in sample.0.iter_mut().take(input.u8()?.into()) {
            let address = IpAddr::from(input.array::<16>()?).to_canonical();
            let [vip, kind] = input.array()?;
            let [is_diverted, is_confirmed, is_failed] = input.array()?.map(|flag| flag != 0);
            let client = Client { address, vip, port: input.u16()? };

            let mut known = [Blocked, Attached, Absent, Default, Learned, Static].into_iter();
            let path = ClientPath {
                kind: known.find(|known| *known as u8 == kind).unwrap_or_default(),
                is_diverted,
                is_confirmed,
                home: input.u16()?,
                gateways: input.u64()?,
            };
            *entry = Some(Entry { client, path, is_failed });
        }
        Some(sample)
    }
}
