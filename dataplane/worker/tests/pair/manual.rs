//! A manual control plane: the test sets the directive and reads the report.

use std::sync::{Arc, Mutex};

use replication::{Directive, LinkSecrets, Path, PeerIndex, Report};
use worker::ControlPlane;

use crate::control::TestControl;

/// A control plane that returns whichever directive the test has set.
#[derive(Clone, Debug)]
pub struct Manual(Arc<Mutex<(Directive, Report, LinkSecrets)>>);

impl Manual {
    pub fn new(directive: Directive) -> Manual {
        Manual(Arc::new(Mutex::new((directive, Report::default(), LinkSecrets::default()))))
    }

    pub fn plane(&self) -> AnyControl {
        AnyControl::Manual(self.clone(), LinkSecrets::default())
    }

    pub fn set(&self, directive: Directive) {
        self.0.lock().unwrap().0 = directive;
    }

    pub fn set_secrets(&self, secrets: LinkSecrets) {
        self.0.lock().unwrap().2 = secrets;
    }

    pub fn directive(&self) -> Directive {
        self.0.lock().unwrap().0
    }

    /// Returns the node's latest report.
    pub fn report(&self) -> Report {
        self.0.lock().unwrap().1
    }
}

/// The control plane of a test node, which is either autonomous or driven by the test.
#[derive(Clone, Debug)]
pub enum AnyControl {
    Auto(TestControl),
    /// Includes the link secrets as of the last poll.
    Manual(Manual, LinkSecrets),
}

impl ControlPlane for AnyControl {
    fn receive(&mut self, now_us: u64, path: Path, datagram: &[u8]) {
        if let AnyControl::Auto(auto) = self {
            auto.receive(now_us, path, datagram);
        }
    }

    fn poll(
        &mut self,
        now_us: u64,
        report: &Report,
        emit: &mut impl FnMut(Path, PeerIndex, &[u8]),
    ) -> Directive {
        match self {
            AnyControl::Auto(auto) => auto.poll(now_us, report, emit),
            AnyControl::Manual(manual, secrets) => {
                let mut manual = manual.0.lock().unwrap();
                manual.1 = *report;
                secrets.clone_from(&manual.2);
                manual.0
            }
        }
    }

    fn link_secrets(&self) -> &LinkSecrets {
        match self {
            AnyControl::Auto(auto) => auto.link_secrets(),
            AnyControl::Manual(_, secrets) => secrets,
        }
    }

    fn next_deadline_us(&self) -> Option<u64> {
        match self {
            AnyControl::Auto(auto) => auto.next_deadline_us(),
            AnyControl::Manual(..) => None,
        }
    }
}
