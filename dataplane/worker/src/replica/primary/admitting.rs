//! The primary's side of a join: runs the [state transfer](crate::replica::log::transfer) in each iteration.

use contract::Directive;

use crate::io::Io;
use crate::nic::Nic;
use crate::replica::Stepper;
use crate::replica::log::WorkerLog;
use crate::replica::shards::Shards;

impl<N: Nic> Stepper<N> {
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
    pub(super) fn continue_transfer(
        &mut self,
        now_us: u64,
        directive: &Directive,
        is_quiescing: bool,
        io: &mut Io<N>,
    ) {
        let now = self.shards.time(now_us);
        let WorkerLog { transfer: Some(transfer), channels, .. } = &mut self.log else { return };
        let channel = channels.iter_mut().find(|channel| channel.peer == transfer.to);
        let Some(session) = channel.map(|channel| &mut channel.session) else { return };
        let Shards { slots, known, .. } = &mut self.shards;
        // In a switchover by snapshot, the peer cannot apply the log, so wait until stepping has stopped.
        if directive.quiesce != 0 && !is_quiescing {
            return;
        }
        let target = match directive.converts_to {
            0 => None,
            number => match known.find(number) {
                None => return transfer.fail(),
                target => target.map(|it| &**it),
            },
        };
        io.counters.shards_given +=
            transfer.send((now_us, now), session, slots, is_quiescing, target);
    }
}
