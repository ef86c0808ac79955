//! Idle clients of a single writer. They must survive the failovers, and end when it changes.

use harness::eventually;

use super::batch::Request;
use super::config::{NEW_WRITER, OLD_WRITER, WRITER_PORT};
use super::idle::Idle;
use super::{Load, Outcome, Site, Step, TIMEOUT_S};

/// Many more would saturate a small machine, and distort the step's pause.
const RETURNING_CLIENTS: u64 = 100;

pub struct Writer {
    clients: Idle,
    address: &'static str,
}

impl Writer {
    pub fn open(site: &Site) -> Writer {
        let clients = Idle::open(WRITER_PORT, site.size.writer_connections);
        Writer { clients, address: OLD_WRITER }
    }

    fn backend_sockets(&self, site: &Site) -> u64 {
        site.backend_sockets(&format!("src {}", self.address))
    }
}

impl Load for Writer {
    fn completed(&mut self, site: &Site, step: Step, outcome: &mut Outcome) {
        if step != Step::ChangeWriter {
            return;
        }

        // The clients send nothing, because that would get them a RST in any case.
        let have_ended = outcome.timed(|_| {
            eventually(TIMEOUT_S, || {
                self.clients.request(Request::Inspect);
                self.clients.open == 0 && self.backend_sockets(site) == 0
            })
        });
        if !have_ended {
            outcome.fail(format!(
                "Of {} connections, {} stayed open on the clients and {} on the old writer",
                site.size.writer_connections,
                self.clients.open,
                self.backend_sockets(site)
            ));
        }

        *self = Writer { clients: Idle::open(WRITER_PORT, RETURNING_CLIENTS), address: NEW_WRITER };
    }

    fn observed(&mut self, site: &Site, outcome: &mut Outcome) {
        self.clients.observed(site, outcome);

        let sockets = self.backend_sockets(site);
        if sockets != self.clients.open {
            outcome.fail(format!("The writer has {sockets} of {} connections", self.clients.open));
        }
    }

    fn finish(&mut self, outcome: &mut Outcome) -> u64 {
        self.clients.finish(outcome)
    }
}
