//! A manual control plane: the test sets the directive and reads the report.

use std::sync::{Arc, Mutex};

use contract::decisions::{Observation, Orders};
use contract::{Directive, LinkSecrets, Path, PeerIndex, Report};
use controlplane::Node;
use worker::ControlPlane;

/// A control plane that returns whichever directive the test has set.
#[derive(Clone, Debug)]
pub struct Manual(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    directive: Directive,
    report: Report,
    secrets: LinkSecrets,
    orders: Option<Arc<Orders>>,
    observation: Option<Observation>,
}

impl Manual {
    pub fn new(directive: Directive) -> Manual {
        let (report, secrets) = Default::default();
        Manual(Arc::new(Mutex::new(State {
            directive,
            report,
            secrets,
            orders: None,
            observation: None,
        })))
    }

    pub fn plane(&self) -> AnyControl {
        AnyControl::Manual(self.clone(), LinkSecrets::default())
    }

    pub fn set(&self, directive: Directive) {
        self.0.lock().unwrap().directive = directive;
    }

    pub fn set_secrets(&self, secrets: LinkSecrets) {
        self.0.lock().unwrap().secrets = secrets;
    }

    pub fn set_orders(&self, orders: Orders) {
        self.0.lock().unwrap().orders = Some(Arc::new(orders));
    }

    pub fn observation(&self) -> Option<Observation> {
        self.0.lock().unwrap().observation.clone()
    }

    pub fn directive(&self) -> Directive {
        self.0.lock().unwrap().directive
    }

    /// Returns the node's latest report.
    pub fn report(&self) -> Report {
        self.0.lock().unwrap().report
    }
}

/// The control plane of a test node, which is either autonomous or driven by the test.
#[derive(Clone, Debug)]
pub enum AnyControl {
    /// The production control plane. It performs no key exchange here, so its link secrets are empty.
    Member(Arc<Mutex<Node>>, LinkSecrets),
    /// Includes the link secrets as of the last poll.
    Manual(Manual, LinkSecrets),
}

impl ControlPlane for AnyControl {
    fn receive(&mut self, now_us: u64, group: usize, path: Path, datagram: &[u8]) {
        if let AnyControl::Member(member, _) = self {
            // The member counts rejected datagrams itself.
            let _rejected = member.lock().unwrap().receive(now_us, group, path, datagram);
        }
    }

    fn poll(
        &mut self,
        now_us: u64,
        group: usize,
        report: &Report,
        emit: &mut impl FnMut(Path, PeerIndex, &[u8]),
    ) -> Directive {
        match self {
            AnyControl::Member(member, _) => {
                member.lock().unwrap().poll(now_us, group, report, emit)
            }
            AnyControl::Manual(manual, secrets) => {
                let mut manual = manual.0.lock().unwrap();
                manual.report = *report;
                secrets.clone_from(&manual.secrets);
                manual.directive
            }
        }
    }

    fn observe(&mut self, _group: usize, observation: Observation) {
        if let AnyControl::Manual(manual, _) = self {
            manual.0.lock().unwrap().observation = Some(observation);
        }
    }

    fn take_orders(&mut self, _group: usize) -> Option<Arc<Orders>> {
        let AnyControl::Manual(manual, _) = self else { return None };
        manual.0.lock().unwrap().orders.take()
    }

    fn link_secrets(&self, _group: usize) -> &LinkSecrets {
        let (AnyControl::Member(_, secrets) | AnyControl::Manual(_, secrets)) = self;
        secrets
    }

    fn next_deadline_us(&self) -> Option<u64> {
        match self {
            AnyControl::Member(member, _) => Some(member.lock().unwrap().next_deadline_us()),
            AnyControl::Manual(..) => None,
        }
    }
}
