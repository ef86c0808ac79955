//! Forwarded connections in a snapshot.

use super::super::Shard;
use super::super::usage::Usage;
use super::{ForwardTable, Forwarded, GONE};
use crate::addr::{Addr, Endpoint, Flow};
use crate::config::ProxyHeader;
use crate::seq::SeqNumber;
use crate::snapshot::{Reader, SnapshotError, Writer};

impl Shard {
    pub(in crate::shard) fn save_forwarded(&self, out: &mut Writer<'_>) {
        out.u32(self.forwarding.connections.len() as u32);
        for connection in &self.forwarding.connections {
            out.bool(connection.is_some());
            let Some(connection) = connection else { continue };
            let Forwarded { client, server, service, pool, place, first, .. } = *connection;
            for end in [client.local, client.remote, server.local, server.remote] {
                out.raw(&end.addr.octets());
                out.u16(end.port);
            }
            [service, pool, place, first].iter().for_each(|&place| out.u16(place));
            out.u8(connection.tries);
            out.bool(connection.half_open);
            out.bool(connection.closed);
            out.bool(connection.direct);
            out.u8(connection.header as u8);
            out.u32(connection.first_byte.0);
        }
        out.u32(self.forwarding.vacant.len() as u32);
        self.forwarding.vacant.iter().for_each(|&id| out.u32(id));
    }

    /// Before anything is counted: makes room for forwarded connections, whatever today's pools say.
    pub(in crate::shard) fn expect_forwarded(&mut self) {
        let most = self.config.max_connections as usize;
        self.forwarding = ForwardTable::with_room(&self.config, most);
        self.usage = Usage::new(&self.config, most);
    }

    pub(in crate::shard) fn restore_forwarded(
        &mut self,
        input: &mut Reader<'_>,
    ) -> Result<(), SnapshotError> {
        let count = input.u32("number of forwarded connections")?;
        if count as usize > self.forwarding.most {
            return Err(SnapshotError::Capacity { what: "forwarded connections" });
        }
        for id in 0..count {
            self.forwarding.connections.push(None);
            if input.bool("forwarded connection")? {
                let connection = self.restore_connection(id, input)?;
                self.forwarding.put(id, connection);
                let Forwarded { service, client, half_open, .. } = connection;
                let client = client.remote.addr;
                if !connection.closed {
                    self.usage.enter_forwarded(&self.config, service, client, half_open);
                }
            }
        }
        let mut vacant = vec![false; count as usize];
        for _ in 0..input.u32("number of places for forwarded connections")? {
            let id = input.u32("place for a forwarded connection")?;
            match vacant.get_mut(id as usize) {
                Some(known) if !*known && self.forwarded(id).is_none() => *known = true,
                _ => return Err(input.invalid("place for a forwarded connection", id.into())),
            }
            self.forwarding.vacant.push(id);
        }
        let empty = self.forwarding.connections.iter().filter(|one| one.is_none()).count();
        if empty == self.forwarding.vacant.len() {
            Ok(())
        } else {
            Err(input.invalid("number of places for forwarded connections", empty as u64))
        }
    }

    fn restore_connection(
        &self,
        id: u32,
        input: &mut Reader<'_>,
    ) -> Result<Forwarded, SnapshotError> {
        let mut end = || -> Result<Endpoint, SnapshotError> {
            let addr = Addr::from_octets(input.array("address of a forwarded connection")?);
            Ok(Endpoint::new(addr, input.u16("port of a forwarded connection")?))
        };
        let client = Flow { local: end()?, remote: end()? };
        let server = Flow { local: end()?, remote: end()? };
        let mut place = || input.u16("service or server of a forwarded connection");
        let (service, pool, place, first) = (place()?, place()?, place()?, place()?);
        if service != GONE && usize::from(service) >= self.config.services.len() {
            return Err(input.invalid("service of a forwarded connection", service.into()));
        }
        let tries = input.u8("tries of a forwarded connection")?;
        let half_open = input.bool("handshake of a forwarded connection")?;
        let closed = input.bool("end of a forwarded connection")?;
        let direct = input.bool("way of a forwarded connection")?;
        let headers = [ProxyHeader::None, ProxyHeader::V1, ProxyHeader::V2];
        let number = input.u8("header of a forwarded connection")?;
        let header = headers.get(usize::from(number)).copied();
        let header = header.ok_or(input.invalid("header", number.into()))?;
        let first_byte = SeqNumber(input.u32("number of a forwarded connection")?);
        let is_new = !self.is_forwarded(&client) && !self.is_forwarded(&server) && client != server;
        let ends = [client.remote, server.local, server.remote];
        let one_version = ends.iter().all(|end| end.addr.is_same_version(&client.local.addr));
        if !is_new || !one_version || tries == 0 || closed && half_open {
            return Err(input.invalid("forwarded connection", id.into()));
        }
        Ok(Forwarded {
            client,
            server,
            service,
            pool,
            place,
            first,
            tries,
            half_open,
            closed,
            direct,
            header,
            first_byte,
        })
    }
}
