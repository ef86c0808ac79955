//! The primary's side of a join: runs the [state transfer](crate::replica::log::transfer) in each iteration.

use crate::io::Io;
use crate::nic::Nic;
use crate::replica::Replica;
use crate::replica::log::WorkerLog;
use crate::replica::shards::Shards;

impl<N: Nic> Replica<N> {
    /// Runs before the steps. Returns whether a shard is being saved.
    #[inline]
    pub(super) fn poll_transfer(&mut self, now_us: u64, io: &mut Io<N>) -> bool {
        self.log.unsent.discard_slice();
        let WorkerLog { transfer: Some(transfer), channels, .. } = &mut self.log else {
            return false;
        };
        if !transfer.is_catching_up() && !transfer.is_sending() {
            return false;
        }

        io.counters.transfer_throttled_loops += u64::from(transfer.throttles());
        let channel = channels.iter().find(|channel| channel.peer == transfer.to);
        channel.is_some_and(|channel| transfer.poll(now_us, &channel.session, &self.shards.slots))
    }

    /// Runs after the steps, and sends the next chunks.
    pub(super) fn continue_transfer(&mut self, now_us: u64, io: &mut Io<N>) {
        let (unthrottled, now) = (self.is_quiescing(), self.shards.time(now_us));
        let WorkerLog { transfer: Some(transfer), channels, .. } = &mut self.log else { return };
        let channel = channels.iter_mut().find(|channel| channel.peer == transfer.to);
        let Some(session) = channel.map(|channel| &mut channel.session) else { return };
        let Shards { slots, known, .. } = &mut self.shards;
        // In a switchover by snapshot, the peer cannot apply the log, so wait until stepping has stopped.
        if self.directive.quiesce != 0 && !unthrottled {
            return;
        }
        let target = match self.directive.converts_to {
            0 => None,
            number => match known.find(number) {
                None => return transfer.fail(),
                target => target.map(|it| &**it),
            },
        };
        io.counters.shards_given +=
            transfer.send((now_us, now), session, slots, unthrottled, target);
    }

    /// Updates the longest transfer pause if the iteration that ended at `ended_ns` completed a snapshot.
    pub fn record_transfer_pause(&mut self, ended_ns: u64) {
        if let Some(transfer) = &mut self.log.transfer
            && let Some(start_us) = transfer.take_pause_start_us()
        {
            let pause_ns = ended_ns.saturating_sub(start_us * 1000);
            self.transfer_pause_ns = self.transfer_pause_ns.max(pause_ns);
        }
    }
}
