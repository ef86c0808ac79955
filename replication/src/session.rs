//! The link session, which delivers batches in order and exactly once over a link that may drop, reorder and duplicate
//! datagrams.
//!
//! A primary [`append`](Session::append)s records, calls [`close_batch`](Session::close_batch) at the end of each poll
//! loop iteration, and sends them with [`poll_transmit`](Session::poll_transmit). A backup passes datagrams to
//! [`receive`](Session::receive), and sends its confirmations with `poll_transmit`. Confirmations are cumulative and
//! list the first few gaps. A batch is confirmed only once the peer has received every frame of that batch and of all
//! earlier batches.
//!
//! A session is independent of the link it uses, and has its own sequence numbers, keys and windows. When the log moves
//! to another link, [`retransmit_all`](Session::retransmit_all) treats all unconfirmed frames as lost and schedules a
//! confirmation. If both links deliver a frame, its sequence number identifies the duplicate.

mod bundling;
mod config;
mod counters;
mod expander;
mod flight;
mod receiver;
mod rtt;
mod sender;
mod tap_health;
#[cfg(test)]
mod tests;

pub use config::{AppendError, SessionConfig};
pub use counters::{Rejected, SessionCounters};

use std::ops::Range;

use contract::aead::Aead;
use contract::{Address, BatchNumber, Epoch, Incarnation};

use crate::frame;
use crate::loans::{Loan, Loans};
use crate::received::ReceivedLog;
use crate::record::RecordKind;
use crate::seal::{Nonces, Opener, OutgoingFrame, Protection, Sealer};
use crate::tap::Origin;
use expander::Expander;
use receiver::Receiver;
use sender::Sender;

/// One bidirectional channel of the replication link.
#[derive(Debug)]
pub struct Session {
    config: SessionConfig,
    /// `None` while the session is closed.
    open_state: Option<OpenState>,
    sender: Sender,
    receiver: Receiver,
    last_received_us: Option<u64>,
    counters: SessionCounters,
}

/// The endpoints and keys of an open session.
#[derive(Debug)]
struct OpenState {
    /// The address to put in outgoing frames.
    address: Address,
    sealer: Sealer,
    opener: Opener,
    /// `None` unless this node has a tap.
    expander: Option<Expander>,
}

impl Session {
    /// Creates a closed session and preallocates all its memory, a little over `2 * window_frames * max_datagram`
    /// bytes.
    ///
    /// # Panics
    /// Panics if the configuration is invalid. The message names the field and the expected range.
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

    /// Opens the session, resetting both directions. Batch numbers restart at 1, and any incomplete batch is dropped.
    /// First apply or [`reset`](ReceivedLog::reset) the log and empty the gate, since both refer to the old numbers.
    ///
    /// Open each (`epoch`, `local`, `peer`) combination only once, or its old and new frames are indistinguishable.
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
        self.open_state = Some(OpenState { address, sealer, opener, expander: None });
        self.sender.reset(&self.config);
        self.receiver.reset();
        self.last_received_us = None;
    }

    /// Discards all unsent and unconfirmed frames. Datagrams are rejected until the session is reopened.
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

    /// Replaces the keys. Outgoing datagrams are sealed with the first key, and incoming ones may use any of them.
    pub fn set_protection(&mut self, protection: &Protection) {
        if let Some(open_state) = &mut self.open_state {
            open_state.sealer.set_protection(protection);
            open_state.opener.set_protection(protection);
        }
    }

    /// Sets whether the link can carry [bundles](crate::frame). The session verifies that they reach the peer.
    pub fn allow_bundles(&mut self, allowed: bool) {
        self.sender.allow_bundles(allowed);
    }

    /// Lets an open session send [references](crate::tap). It verifies that the peer can expand them. `key` must be
    /// secret, and unique to this session. This allocates.
    pub fn send_references(&mut self, key: Aead) {
        self.sender.enable_references(key);
    }

    /// Lets an open session accept references, which requires calls to [`expand`](Self::expand). This allocates.
    pub fn accept_references(&mut self, key: Aead) {
        if let Some(open_state) = &mut self.open_state {
            open_state.expander = Some(Expander::new(key, self.config.payload_bytes()));
        }
    }

    /// Marks the bytes that the peer may have tapped in the record that was just appended. For each large one of its
    /// `parts`, `locate` returns the origin of those bytes and their range in the part.
    #[inline]
    pub fn mark_tapped(
        &mut self,
        parts: &[&[u8]],
        locate: impl Fn(&[u8]) -> Option<(Origin, Range<usize>)>,
    ) {
        self.sender.mark_tapped(parts, locate);
    }

    /// Expands the received references, and appends complete batches to `log`. Call this after each poll of the tap.
    /// `read` fills a buffer with the tapped bytes that start at an origin, or returns `false` if any are missing.
    pub fn expand(
        &mut self,
        now_us: u64,
        log: &mut ReceivedLog,
        mut read: impl FnMut(Origin, &mut [u8]) -> bool,
    ) {
        if let Some(OpenState { expander: Some(expander), .. }) = &mut self.open_state {
            expander.poll(now_us, &mut read, &mut self.receiver, log, &mut self.counters);
        }
    }

    /// If references are waiting for the tap, returns when their bytes will be requested from the peer instead.
    #[must_use]
    pub fn tap_deadline_us(&self) -> Option<u64> {
        self.open_state.as_ref()?.expander.as_ref()?.next_deadline_us()
    }

    /// Schedules all unconfirmed frames and a confirmation for retransmission. Call this when the link has failed.
    pub fn retransmit_all(&mut self) {
        self.sender.retransmit_all();
        self.receiver.resend_confirmation();
    }

    /// Appends a record, whose body is the concatenation of `parts`, to the open batch, and returns that batch's
    /// number. If the record would make the batch too long, the batch is closed first and a new one is started.
    ///
    /// # Errors
    /// Returns an [`AppendError`] if the record cannot be appended. Nothing is appended in that case.
    pub fn append(
        &mut self,
        shard: u16,
        kind: RecordKind,
        parts: &[&[u8]],
    ) -> Result<BatchNumber, AppendError> {
        self.append_lent(shard, kind, parts, None)
    }

    /// Like [`append`](Self::append), but if `first` is set, the [large](crate::loans::is_lent) parts are not copied.
    /// They become consecutive loans, starting at `first`, which must be in the caller's [`Loans`] before the next
    /// [`poll_transmit`](Self::poll_transmit).
    ///
    /// # Errors
    /// Returns an [`AppendError`] if the record cannot be appended. Nothing is appended in that case.
    pub fn append_lent(
        &mut self,
        shard: u16,
        kind: RecordKind,
        parts: &[&[u8]],
        first: Option<Loan>,
    ) -> Result<BatchNumber, AppendError> {
        if !self.is_open() {
            return Err(AppendError::Closed);
        }
        self.sender.append(shard, kind, parts, first, &mut self.counters)
    }

    /// Returns the oldest loan that may still have to be sent.
    #[must_use]
    pub fn oldest_loan(&self) -> Option<Loan> {
        self.sender.oldest_loan()
    }

    /// Closes the open batch, so that all of it can be sent, and returns its number. Returns `None` if it is empty.
    pub fn close_batch(&mut self) -> Option<BatchNumber> {
        self.sender.close_batch(&mut self.counters)
    }

    /// Returns the number of the open batch, or of the next batch if none is open.
    #[must_use]
    pub fn position(&self) -> BatchNumber {
        self.sender.position()
    }

    /// Returns the number of the last closed batch, or [`BatchNumber::START`] if there is none.
    #[must_use]
    pub fn last_closed(&self) -> BatchNumber {
        BatchNumber(self.position().0 - 1)
    }

    /// Returns the number of bytes that are guaranteed to fit, for records of any size. Each record needs its body plus
    /// [`HEADER_BYTES`]. The caller should stop accepting input when this runs low.
    #[must_use]
    pub fn available_bytes(&self) -> usize {
        self.sender.available_bytes()
    }

    /// Returns the highest batch number up to which the peer has confirmed all batches.
    #[must_use]
    pub fn confirmed(&self) -> BatchNumber {
        self.sender.confirmed()
    }

    /// Returns the number of log bytes that the peer has confirmed since the session was opened.
    #[must_use]
    pub fn confirmed_bytes(&self) -> u64 {
        self.sender.confirmed_bytes()
    }

    /// Returns how much of the send window is in use, from 0 to 100.
    #[must_use]
    pub fn window_percent(&self) -> usize {
        self.sender.window_percent()
    }

    #[must_use]
    pub fn all_confirmed(&self) -> bool {
        self.confirmed().next() == self.position()
    }

    /// Returns when the oldest unconfirmed frame first became due, even if back-pressure from the NIC or the peer
    /// delayed its transmission.
    #[must_use]
    pub fn unconfirmed_since_us(&self) -> Option<u64> {
        self.sender.unconfirmed_since_us()
    }

    /// Returns the time at which the last valid datagram was received from the peer in this epoch.
    #[must_use]
    pub fn last_received_us(&self) -> Option<u64> {
        self.last_received_us
    }

    #[must_use]
    pub fn rtt_us(&self) -> Option<u64> {
        self.sender.rtt_us()
    }

    /// Returns whether the peer sent a torn or malformed batch. The session then stays out of sync until it is
    /// reopened.
    #[must_use]
    pub fn is_out_of_sync(&self) -> bool {
        self.receiver.is_out_of_sync()
    }

    #[must_use]
    pub fn counters(&self) -> &SessionCounters {
        &self.counters
    }

    /// Decrypts one UDP payload in place and processes it. Complete batches are appended to `log` in order.
    ///
    /// # Errors
    /// Returns the reason if the datagram is rejected. This changes only the counters and
    /// [`is_out_of_sync`](Self::is_out_of_sync), except that a confirmation sent with rejected data is still applied.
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
        if let Some(references) = &frame.references {
            let expander = open_state.expander.as_mut().ok_or(Rejected::NoTap)?;
            return expander.push(now_us, references, &mut self.receiver);
        }
        // A rejected frame, such as a duplicate, does not affect the rest of its bundle.
        let mut result = Ok(());
        for data in frame.data_frames() {
            result = result.and(self.receiver.accept(now_us, &data, log, &mut self.counters));
        }
        result
    }

    /// Emits any confirmation, retransmissions and new frames that are due. Set `idle` if this poll loop iteration has
    /// nothing more to receive, so that the session confirms immediately. The credit is the free space in `log`, which
    /// [`receive`](Self::receive) fills. `nonces` must be this channel's only counter for the whole incarnation. If
    /// `emit` returns `false`, the frame is offered again on the next call, or without a bundle if it was in one.
    pub fn poll_transmit(
        &mut self,
        now_us: u64,
        idle: bool,
        log: &ReceivedLog,
        loans: &Loans<impl AsRef<[u8]>>,
        nonces: &mut Nonces,
        emit: &mut impl FnMut(OutgoingFrame<'_>) -> bool,
    ) {
        let Some(OpenState { address, sealer, .. }) = &mut self.open_state else { return };
        let due = self.receiver.confirm_due(now_us, idle, &self.config, log);
        let mut confirm = due.then(|| self.receiver.confirm(log));
        // Only a confirmation without gaps is guaranteed to fit in a data frame, and none fits in a bundle.
        let can_piggyback = self.sender.has_new() && !self.sender.may_bundle(now_us);
        if let Some(standalone) = confirm.take_if(|c| !c.gaps.is_empty() || !can_piggyback) {
            let header = frame::encode(address, Some(&standalone), None);
            if !emit(OutgoingFrame::new(&header, None, sealer, nonces)) {
                return;
            }
            self.receiver.confirm_sent(now_us, &standalone);
            self.counters.confirms_sent += 1;
        }
        let Session { sender, receiver, counters, .. } = self;
        let mut confirms_sent = 0;
        sender.poll(now_us, loans, counters, &mut |data| {
            let header = frame::encode_frames(address, confirm.as_ref(), Some(data));
            let accepted = emit(OutgoingFrame::new(&header, Some(data), sealer, nonces));
            if let Some(piggybacked) = confirm.take_if(|_| accepted) {
                receiver.confirm_sent(now_us, &piggybacked);
                confirms_sent += 1;
            }
            accepted
        });
        counters.confirms_sent += confirms_sent;
    }

    /// Returns when [`poll_transmit`](Self::poll_transmit) must next be called, even if the poll loop is not idle. A
    /// time in the past means immediately.
    #[must_use]
    pub fn next_deadline_us(&self) -> Option<u64> {
        self.open_state.as_ref()?;
        let confirm_us = self.receiver.confirm_deadline_us(&self.config);
        [confirm_us, self.tap_deadline_us(), self.sender.next_deadline_us()]
            .into_iter()
            .flatten()
            .min()
    }
}

/// A log is identified by its epoch and both incarnations. A confirmation of any other log must not release packets.
fn check_address(received: &Address, expected: &Address) -> Result<(), Rejected> {
    if received.channel != expected.channel {
        return Err(Rejected::Channel { carried: received.channel, ours: expected.channel });
    }
    // Check the incarnations first, because the epoch in a frame from a previous incarnation is meaningless.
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
