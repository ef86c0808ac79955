//! The limits per source behind a proxy. A connection with [`TcbFlags::FROM_PROXY`] counts toward no source until its
//! PROXY header has been read, and then toward the client in that header.

use crate::addr::Addr;
use crate::relay::RelayContext;
use crate::service::relay::EndReason;
use crate::tcp::tcb::TcbFlags;

impl RelayContext<'_> {
    /// Returns the address that a connection counts toward.
    fn counted_source(&self, id: u32) -> Option<Addr> {
        let tcb = self.slots.tcb(id).filter(|tcb| tcb.has(TcbFlags::COUNTED))?;
        tcb.source().or_else(|| Some(self.clients.proxied(id)?.remote.addr))
    }

    fn proxied_source(&self, id: u32) -> Option<Addr> {
        self.slots.has(id, TcbFlags::FROM_PROXY).then(|| self.counted_source(id))?
    }

    fn count_source(&mut self, source: Option<Addr>, adds: bool) {
        self.group.count_source(self.config, source, adds);
        if adds {
            self.usage.add_source(self.config, source);
        } else {
            self.usage.remove_source(self.config, source);
        }
    }

    /// Counts the client in a header that has just been read. Resets it and returns false if it exceeds a limit.
    pub(super) fn admit_proxied(&mut self, id: u32) -> bool {
        let Some((client, tcb)) = self.proxied_source(id).zip(self.slots.tcb(id)) else {
            return true;
        };
        let refusal = self.usage.source_refusal(self.config, Some(client)).or_else(|| {
            self.group.claim_source(self.config, &mut self.shared.digest, self.now, client)
        });
        let Some(refusal) = refusal else {
            self.usage.add_source(self.config, Some(client));
            return true;
        };
        self.usage.count_refusal(self.files.current_version(tcb.service), refusal);
        // The header is kept for the connection log, so the client counts until its slot is freed.
        self.count_source(Some(client), true);
        self.reject(id, EndReason::Limit);
        false
    }

    /// Stops counting the client in a connection's header. The caller must then stop counting the connection.
    #[inline]
    pub(super) fn release_proxied(&mut self, id: u32) {
        self.count_source(self.proxied_source(id), false);
    }

    /// Adds the clients in all headers to the shard's counts, after a reload has recomputed those.
    pub fn recount_proxied(&mut self) {
        for id in 0..self.slots.all().len() as u32 {
            self.usage.add_source(self.config, self.proxied_source(id));
        }
    }

    /// Makes a connection count toward the client in its header, or else toward its own address.
    pub fn assign_source(&mut self, id: u32, is_from_proxy: bool) {
        self.count_source(self.counted_source(id), false);
        if let Some(tcb) = self.slots.tcb_mut(id) {
            tcb.set_to(TcbFlags::FROM_PROXY, is_from_proxy);
        }
        self.count_source(self.counted_source(id), true);
    }
}
