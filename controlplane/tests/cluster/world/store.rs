//! The external register of a simulated world: Raft voters or etcd.

use contract::Epoch;
use controlplane::{QuorumRegister, View};

use super::etcd::Etcd;
use super::trio::{Trio, WITNESS};

#[expect(clippy::large_enum_variant, reason = "each world has only one store")]
pub enum Store {
    Voters(Trio),
    Etcd(Etcd),
}

impl Store {
    /// Starts a node's voter or etcd client, and returns the register for its member.
    pub fn start_node(&mut self, index: usize) -> QuorumRegister {
        match self {
            Store::Voters(trio) => trio.start_node(index),
            Store::Etcd(etcd) => etcd.start_node(index),
        }
    }

    pub fn drift(&mut self, index: usize, ppm: i64) {
        match self {
            Store::Voters(trio) => trio.drift(index, ppm),
            // The etcd client makes no decisions based on time.
            Store::Etcd(_) => {}
        }
    }

    pub fn pause(&mut self, index: usize, until_us: u64) {
        match self {
            Store::Voters(trio) => trio.pause(index, until_us),
            Store::Etcd(etcd) => etcd.pause(index, until_us),
        }
    }

    pub fn crash(&mut self, index: usize) {
        match self {
            Store::Voters(trio) => trio.crash(index),
            Store::Etcd(etcd) => etcd.crash(index),
        }
    }

    /// Repairs the register's network, and restarts the witness or etcd.
    pub fn recover(&mut self) {
        match self {
            Store::Voters(trio) => trio.recover(),
            Store::Etcd(etcd) => etcd.recover(),
        }
    }

    pub fn step(&mut self, now_us: u64) {
        match self {
            Store::Voters(trio) => trio.step(now_us),
            Store::Etcd(etcd) => etcd.step(now_us),
        }
    }

    /// Returns whether the node's voter or etcd client is still running. A failed disk write may have killed it.
    pub fn is_running(&self, index: usize) -> bool {
        match self {
            Store::Voters(trio) => trio.is_running(index),
            Store::Etcd(etcd) => etcd.is_running(index),
        }
    }

    /// Sets the loss rate and the maximum delay of the register's messages.
    pub fn set_impairment(&mut self, percent: u64, max_delay_us: u64) {
        match self {
            Store::Voters(trio) => (trio.loss_percent, trio.max_delay_us) = (percent, max_delay_us),
            Store::Etcd(etcd) => (etcd.loss_percent, etcd.max_delay_us) = (percent, max_delay_us),
        }
    }

    /// Stalls a node's voter or client until `until_us`. The index `WITNESS` selects the witness or etcd.
    pub fn stall(&mut self, index: usize, until_us: u64) {
        match self {
            Store::Etcd(etcd) if index == WITNESS => etcd.stall(until_us),
            _ => self.pause(index, until_us),
        }
    }

    /// Drops all messages from `from` to `to`.
    pub fn cut(&mut self, from: usize, to: usize) {
        match self {
            Store::Voters(trio) => trio.cut[from][to] = true,
            Store::Etcd(etcd) => etcd.cut[from.min(to).min(1)] = true,
        }
    }

    pub fn isolate(&mut self, index: usize) {
        match self {
            Store::Voters(trio) => trio.isolate(index),
            Store::Etcd(etcd) if index == WITNESS => etcd.cut = [true; 2],
            Store::Etcd(etcd) => etcd.cut[index] = true,
        }
    }

    /// Crashes the voter during its next write. With etcd, whose writes are not modeled, this just kills etcd.
    pub fn tear_next_write(&mut self, index: usize) {
        match self {
            Store::Voters(trio) => trio.tear_next_write(index),
            Store::Etcd(etcd) => etcd.is_down = true,
        }
    }

    /// Starts or stops the witness or etcd.
    pub fn set_external_running(&mut self, running: bool) {
        match self {
            Store::Voters(trio) if running => trio.start(WITNESS),
            Store::Voters(trio) => trio.crash(WITNESS),
            Store::Etcd(etcd) => etcd.is_down = !running,
        }
    }

    pub fn is_external_running(&self) -> bool {
        match self {
            Store::Voters(trio) => trio.is_running(WITNESS),
            Store::Etcd(etcd) => !etcd.is_down,
        }
    }

    /// Restores all network paths of the register.
    pub fn heal(&mut self) {
        match self {
            Store::Voters(trio) => trio.heal(),
            Store::Etcd(etcd) => etcd.cut = [false; 2],
        }
    }

    /// Returns the view decided for `epoch`.
    pub fn view(&self, epoch: Epoch) -> Option<&View> {
        match self {
            Store::Voters(trio) => trio.view(epoch),
            Store::Etcd(etcd) => etcd.view(epoch),
        }
    }

    pub fn view_before(&self, epoch: Epoch) -> Option<&View> {
        self.view(epoch.previous())
    }
}
