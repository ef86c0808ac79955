//! Connections that stay silent through all steps, so that no node can learn from their traffic.

use super::batch::{Batch, MAX_CONNECTIONS, Request};
use super::socket::Errors;
use super::{Load, Outcome, Site};

pub struct Idle {
    port: u16,
    batches: Vec<Batch>,
    /// The number of connections that have not failed yet.
    pub open: u64,
}

impl Idle {
    pub fn open(port: u16, connections: u64) -> Idle {
        let mut batches = Vec::new();
        for opened in (0..connections).step_by(MAX_CONNECTIONS as usize) {
            let mut batch = Batch::spawn(port, MAX_CONNECTIONS.min(connections - opened));
            let errors = batch.request(Request::Open);
            assert!(
                errors.total() == 0,
                "cannot connect to port {port} after at least {opened} connections ({errors})"
            );
            batches.push(batch);
        }
        Idle { port, batches, open: connections }
    }

    pub fn request(&mut self, request: Request) -> Errors {
        let mut errors = Errors::default();
        for batch in &mut self.batches {
            errors.merge(batch.request(request));
        }
        self.open -= errors.total();
        errors
    }

    fn check(&mut self, request: Request, outcome: &mut Outcome) {
        let errors = self.request(request);
        if errors.total() > 0 {
            outcome.fail(format!("Idle clients of port {} failed ({errors})", self.port));
        }
    }
}

impl Load for Idle {
    fn observed(&mut self, _site: &Site, outcome: &mut Outcome) {
        self.check(Request::Inspect, outcome);
    }

    fn finish(&mut self, outcome: &mut Outcome) -> u64 {
        self.check(Request::Verify, outcome);
        self.open
    }
}
