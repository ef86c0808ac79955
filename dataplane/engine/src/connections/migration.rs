//! Moves an open connection to another service.

use super::{Connections, Slot};
use crate::service::ServiceState;
use crate::settings::ServiceKind;
use crate::tcp::stream::{Event, Stream, dispatch};
use crate::tcp::tcb::TcbFlags;
use crate::tcp::{State, context, timers};

impl Connections<'_> {
    /// Moves an `http` connection to the current service if it is between responses, and responds to any pending
    /// request.
    #[cold]
    pub fn migrate_http(&mut self, id: u32) {
        let tls_blocks = self.shared.tls.blocks(id, &self.shared.buffers.blocks);
        let Some(Slot { tcb, service }) = self.slots.get_mut(id) else { return };
        let Some(retired) = self.files.retired(tcb.service) else { return };

        let is_ready = service.is_between_responses()
            && matches!(tcb.state, State::Established | State::CloseWait)
            && !tcb.has(TcbFlags::CLOSING | TcbFlags::HANDSHAKING)
            && !tcb.send.has_content(&self.shared.buffers);
        if !is_ready {
            return;
        }

        let has_input = !tcb.recv.is_empty() || tcb.has(TcbFlags::INPUT_ENDED);
        let services = &self.config.services;
        let own = &services[usize::from(tcb.service)];
        let serves_files = |index: &u16| {
            let service = &services[usize::from(*index)];
            // A service with another name may trust other client certificates.
            let is_verified = tcb.has(TcbFlags::TLS) && service.name == own.name;
            matches!(service.kind, ServiceKind::Http { .. })
                && service.commit == own.commit
                && self.config.allows_client(usize::from(*index), tcb.flow.remote.addr)
                && (is_verified || service.tls.is_none())
        };

        match retired.successor.filter(serves_files) {
            Some(successor) => {
                let buffers = &mut self.shared.buffers;
                let blocks = tcb.blocks(buffers) + tls_blocks;
                buffers.blocks.move_charge(blocks, tcb.service.into(), successor.into());
                self.move_to_service(id, successor);
            }
            // Without a successor, the connection stays open until its next request or FIN.
            None if !has_input => return,
            None => {
                let context = context!(self);
                if let ServiceState::Http(http) = service {
                    http.end(&mut Stream::new(tcb, context));
                }
            }
        }

        let mut context = context!(self);
        if let Some(Slot { tcb, service }) = self.slots.get_mut(id)
            && has_input
        {
            context.charge_to(tcb);
            dispatch(Event::Data, tcb, service, &mut context, &[]);
        }
    }

    /// Resets the connections of a retired service, except those that can move to the current one.
    #[cold]
    pub fn abort_downloads(&mut self, service: u16) {
        for id in 0..self.slots.all().len() as u32 {
            self.migrate_http(id);
            let own = self.slots.tcb(id).is_some_and(|tcb| tcb.service == service);
            if own && self.files.is_retired(service) {
                self.abort(id);
            }
        }
    }

    /// Moves a connection to another service. The caller must already have charged its blocks to that service.
    fn move_to_service(&mut self, id: u32, service: u16) {
        let half_open = self.slots.has(id, TcbFlags::HALF_OPEN);
        self.usage.unlist_half_open(self.slots, id);
        let Some(tcb) = self.slots.tcb_mut(id) else { return };
        self.files.leave(tcb.service);
        self.files.enter(service);
        let counted = tcb.has(TcbFlags::COUNTED);
        self.usage.uncount(self.config, tcb);
        tcb.service = service;
        if counted {
            self.usage.count(self.config, tcb);
        }
        if matches!(tcb.state, State::Established | State::CloseWait) {
            timers::arm_liveness_timer(tcb, &context!(self));
        }
        self.scheduler.push(id, tcb);
        if half_open {
            self.usage.list_half_open(self.slots, id);
        }
    }
}
