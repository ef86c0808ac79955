//! The link session: delivers batches in order and exactly once over datagrams that get lost,
//! reordered and duplicated.
//!
//! A primary [`append`](Session::append)s records, calls [`close_batch`](Session::close_batch) at
//! the end of its poll loop, and lets [`poll_transmit`](Session::poll_transmit) send. A backup
//! passes datagrams to [`receive`](Session::receive), and `poll_transmit` sends its confirmations.
//! Confirmations are cumulative and name the first gaps. A batch is confirmed only when the peer
//! holds every frame of it and of all batches before.
//!
//! A session does not know which link it uses: sequence numbers, keys and windows are its own. When
//! the log moves to another link, [`retransmit_all`](Session::send_again) counts everything unconfirmed
//! as lost and a confirmation as due. If both links deliver a frame, the sequence number shows the
//! duplicate.

mod config;
mod counters;
mod receiver;
mod rtt;
mod sender;
#[cfg(test)]
mod tests;

pub use config::{AppendError, SessionConfig};
pub use counters::{Rejected, SessionCounters};

use contract::{Address, BatchNumber, Epoch, Incarnation};

use crate::frame;
use crate::received::ReceivedLog;
use crate::record::RecordKind;
use crate::seal::{Nonces, Opener, OutgoingFrame, Protection, Sealer};
use receiver::Receiver;
use sender::Sender;

/// One channel of the link, both directions.
#[derive(Debug)]
pub struct Session {
    config: SessionConfig,
    /// `None` while closed.
    open_state: Option<OpenState>,
    sender: Sender,
    receiver: Receiver,
    last_received_us: Option<u64>,
    counters: SessionCounters,
}

/// The two ends of an open session, and their keys.
#[derive(Debug)]
struct OpenState {
    /// The address in outgoing frames.
    address: Address,
    sealer: Sealer,
    opener: Opener,
}

impl Session {
    /// Takes all memory that it will ever use: twice `window_frames * max_datagram`, and a little.
    ///
    /// # Panics
    /// When the configuration cannot work; the message says which value and what is expected.
    #[must_use]
    pub fn new(config: SessionConfig) -> Session {
        config.assert_valid();
        Session {
            config,
            open_state: None,
            sender: Sender::new(&config),
            receiver: Receiver::new(&config),
            last_received_us: None,
            counters: SessionCounters::default(),
        }
    }

    #[must_use]
    pub fn config(&self) -> &SessionConfig {
        &self.config
    }

    /// Closes the session and changes its channel.
    pub fn set_channel(&mut self, channel: u16) {
        self.close();
        self.config.channel = channel;
    }

    /// Restarts both directions: batch numbers begin at 1, and an incomplete batch is dropped. First apply or
    /// [`reset`](ReceivedLog::reset) the log and empty the gate: their content belongs to the old numbers.
    ///
    /// Open each (epoch, local, peer) only once: the frames of two such openings would look alike.
    pub fn open(
        &mut self,
        epoch: Epoch,
        local: Incarnation,
        peer: Incarnation,
        protection: &Protection,
    ) {
        let channel = self.config.channel;
        let address = Address { channel, epoch, sender: local, receiver: peer };
        let sealer = Sealer::new(address, protection);
        let opener = Opener::new(address.reversed(), protection);
        self.open_state = Some(OpenState { address, sealer, opener });
        self.sender.reset(&self.config);
        self.receiver.reset();
        self.last_received_us = None;
    }

    /// Forgets everything unsent and unconfirmed; refuses datagrams until opened.
    pub fn close(&mut self) {
        self.open_state = None;
        self.sender.reset(&self.config);
        self.receiver.reset();
        self.last_received_us = None;
    }

    #[must_use]
    pub fn is_open(&self) -> bool {
        self.open_state.is_some()
    }

    /// Replaces the keys. The first one seals outgoing datagrams; incoming ones may use any.
    pub fn set_protection(&mut self, protection: &Protection) {
        if let Some(open_state) = &mut self.open_state {
            open_state.sealer.set_protection(protection);
            open_state.opener.set_protection(protection);
        }
    }

    /// Call when the link has failed. Schedules all unconfirmed frames and a confirmation to be sent again.
    pub fn retransmit_all(&mut self) {
        self.sender.retransmit_all();
        self.receiver.resend_confirmation();
    }

    /// Appends a record (its body is the concatenation of `parts`) to the open batch and returns
    /// the position of the batch that it is in. A batch that would grow too long is closed first.
    ///
    /// # Errors
    /// See [`AppendError`]; nothing was appended then.
    pub fn append(
        &mut self,
        shard: u16,
        kind: RecordKind,
        parts: &[&[u8]],
    ) -> Result<BatchNumber, AppendError> {
        if !self.is_open() {
            return Err(AppendError::Closed);
        }
        self.sender.append(shard, kind, parts, &mut self.counters)
    }

    /// Ends the open batch, so that all of it can be sent, and returns its position. `None` when
    /// nothing was appended.
    pub fn close_batch(&mut self) -> Option<BatchNumber> {
        self.sender.close_batch(&mut self.counters)
    }

    /// The position that the open batch has, or will have.
    #[must_use]
    pub fn position(&self) -> BatchNumber {
        self.sender.position()
    }

    /// The position of the last batch that was closed; [`BatchNumber::START`] before the first.
    #[must_use]
    pub fn last_closed(&self) -> BatchNumber {
        BatchNumber(self.position().0 - 1)
    }

    /// Bytes that can certainly be appended now, in records of any size: bodies, and
    /// [`HEADER_BYTES`] for each record. When it runs low, take no
    /// more input.
    #[must_use]
    pub fn available_bytes(&self) -> usize {
        self.sender.available_bytes()
    }

    /// Every batch up to this one is held by the peer.
    #[must_use]
    pub fn confirmed(&self) -> BatchNumber {
        self.sender.confirmed()
    }

    /// Every closed batch is held by the peer.
    #[must_use]
    pub fn all_confirmed(&self) -> bool {
        self.confirmed().next() == self.position()
    }

    /// When the oldest unconfirmed frame first became due, even if the NIC or the peer had no room for it.
    #[must_use]
    pub fn unconfirmed_since_us(&self) -> Option<u64> {
        self.sender.unconfirmed_since_us()
    }

    /// When the last acceptable datagram of the peer came in this epoch.
    #[must_use]
    pub fn last_received_us(&self) -> Option<u64> {
        self.last_received_us
    }

    /// Smoothed time from a frame's sending to its confirmation.
    #[must_use]
    pub fn rtt_us(&self) -> Option<u64> {
        self.sender.rtt_us()
    }

    /// The peer sent a torn or malformed batch. The session is out of sync until it is opened again.
    #[must_use]
    pub fn is_out_of_sync(&self) -> bool {
        self.receiver.is_out_of_sync()
    }

    #[must_use]
    pub fn counters(&self) -> &SessionCounters {
        &self.counters
    }

    /// Takes one UDP payload, and decrypts it in place. Whole batches, in order, go to `log`.
    ///
    /// # Errors
    /// The reason for refusing it. Only counters and [`is_out_of_sync`](Self::refused_log) change, but a confirmation
    /// beside refused data still counts.
    pub fn receive(
        &mut self,
        now_us: u64,
        datagram: &mut [u8],
        log: &mut ReceivedLog,
    ) -> Result<(), Rejected> {
        let result = self.try_receive(now_us, datagram, log);
        if let Err(reason) = &result {
            self.counters.count(reason);
        }
        result
    }

    fn try_receive(
        &mut self,
        now_us: u64,
        datagram: &mut [u8],
        log: &mut ReceivedLog,
    ) -> Result<(), Rejected> {
        let open_state = self.open_state.as_mut().ok_or(Rejected::Closed)?;
        check_address(&frame::address_of(datagram)?, &open_state.address.reversed())?;
        let frame = frame::parse(open_state.opener.open(datagram)?)?;
        if let Some(confirm) = &frame.confirm {
            self.sender.confirm(now_us, confirm, &mut self.counters)?;
        }
        self.last_received_us = Some(now_us);
        match &frame.data {
            Some(data) => self.receiver.accept(now_us, data, log, &mut self.counters),
            None => Ok(()),
        }
    }

    /// Emits what is due: a confirmation, retransmissions, new frames. `idle` means that this loop receives nothing
    /// more, so the session confirms at once. The room in `log`, which [`receive`](Self::receive) fills, sets the
    /// credit. `nonces` must be the same counter for the whole run on this channel. `emit` returns `false` if it cannot
    /// take a datagram now; the next call offers it again.
    pub fn poll_transmit(
        &mut self,
        now_us: u64,
        idle: bool,
        log: &ReceivedLog,
        nonces: &mut Nonces,
        emit: &mut impl FnMut(OutgoingFrame<'_>) -> bool,
    ) {
        let Some(OpenState { address, sealer, .. }) = &mut self.open_state else { return };
        let due = self.receiver.confirm_due(now_us, idle, &self.config, log);
        let mut confirm = due.then(|| self.receiver.confirm(log));
        // Only a confirmation without gaps is sure to fit beside data.
        if let Some(standalone) = confirm.take_if(|c| !c.gaps.is_empty() || !self.sender.has_new())
        {
            let header = frame::encode(address, Some(&standalone), None);
            if !emit(OutgoingFrame::new([&header, &[]], sealer, nonces)) {
                return;
            }
            self.receiver.confirm_sent(now_us, &standalone);
            self.counters.confirms_sent += 1;
        }
        let Session { sender, receiver, counters, .. } = self;
        let mut confirms_sent = 0;
        sender.poll(now_us, counters, &mut |data| {
            let header = frame::encode(address, confirm.as_ref(), Some(data));
            let accepted = emit(OutgoingFrame::new([&header, data.payload], sealer, nonces));
            if let Some(piggybacked) = confirm.take_if(|_| accepted) {
                receiver.confirm_sent(now_us, &piggybacked);
                confirms_sent += 1;
            }
            accepted
        });
        counters.confirms_sent += confirms_sent;
    }

    /// When [`poll_transmit`](Self::poll_transmit) has something to do, also when the loop is not
    /// idle; a time in the past means at once.
    #[must_use]
    pub fn next_deadline_us(&self) -> Option<u64> {
        self.open_state.as_ref()?;
        let confirm_us = self.receiver.confirm_deadline_us(&self.config);
        [confirm_us, self.sender.next_deadline_us()].into_iter().flatten().min()
    }
}

fn check_address(received: &Address, expected: &Address) -> Result<(), Rejected> {
    if received.channel != expected.channel {
        return Err(Rejected::Channel { carried: received.channel, ours: expected.channel });
    }
    // Incarnation first: a dead run's frames say nothing about epochs either.
    if received.sender != expected.sender || received.receiver != expected.receiver {
        return Err(Rejected::Incarnation);
    }
    let (epoch, our_epoch) = (received.epoch.0, expected.epoch.0);
    if epoch < our_epoch {
        return Err(Rejected::StaleEpoch { carried: epoch, ours: our_epoch });
    }
    if epoch > our_epoch {
        return Err(Rejected::FutureEpoch { carried: epoch, ours: our_epoch });
    }
    Ok(())
}
