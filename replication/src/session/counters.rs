//! Session statistics, and the reasons for rejecting datagrams.

use crate::frame::FrameError;
use crate::record::RecordError;
use crate::seal::SealError;

/// The reason a datagram was rejected. Each reason has a counter in [`SessionCounters`]. A confirmation in the same
/// datagram as rejected data is still applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Rejected {
    #[error("the session is not open")]
    Closed,
    #[error("malformed frame: {0}")]
    Malformed(#[from] FrameError),
    #[error("frame for channel {carried} received on channel {ours}")]
    Channel { carried: u16, ours: u16 },
    #[error("frame epoch {carried} is older than the current epoch {ours}")]
    StaleEpoch { carried: u64, ours: u64 },
    #[error("frame epoch {carried} is newer than the current epoch {ours}")]
    FutureEpoch { carried: u64, ours: u64 },
    #[error("frame belongs to a different incarnation of the peer or of this node")]
    Incarnation,
    #[error(transparent)]
    Seal(#[from] SealError),
    #[error(
        "frame payload of {length} bytes exceeds the limit of {limit}: the nodes have different link MTUs"
    )]
    FrameTooLong { length: usize, limit: usize },
    #[error("frame has references, but this node is not in flood mode")]
    NoTap,
    #[error("duplicate frame {0}")]
    Duplicate(u64),
    #[error("frame {sequence} is beyond the window, which ends at {end}")]
    BeyondWindow { sequence: u64, end: u64 },
    #[error("no space for frame {0} in the buffer of unapplied batches")]
    NoRoom(u64),
    #[error("confirmation covers frames that were never sent")]
    ConfirmsUnsent,
    #[error("batch exceeds {limit} bytes; this node is out of sync")]
    BatchTooLong { limit: usize },
    #[error("malformed batch: {0}; this node is out of sync")]
    TornBatch(RecordError),
    #[error("this node rejected an earlier batch and is out of sync until the next epoch")]
    OutOfSync,
}

macro_rules! counters {
    ($(#[doc = $doc:literal] $name:ident,)*) => {
        /// A session's counters, accumulated over all epochs since its creation.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
        pub struct SessionCounters {
            $(#[doc = $doc] pub $name: u64,)*
        }

        impl SessionCounters {
            /// Iterates over the name and value of each counter, in declaration order.
            pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
                [$((stringify!($name), self.$name),)*].into_iter()
            }

            /// Returns the description of the counter `name`.
            #[must_use]
            pub fn describe(name: &str) -> Option<&'static str> {
                match name {
                    $(stringify!($name) => Some($doc.trim_ascii()),)*
                    _ => None,
                }
            }
        }
    };
}

counters! {
    /// Log frames sent, excluding retransmissions.
    frames_sent,
    /// Payload bytes of the log frames sent, excluding retransmissions.
    bytes_sent,
    /// Bundles sent. A bundle carries several log frames and is segmented by the NIC.
    bundles_sent,
    /// Bundles whose frames had to be retransmitted.
    bundles_lost,
    /// Log bytes sent as references that a backup expanded from the traffic that it tapped.
    tap_hit_bytes,
    /// Log bytes sent as references that had to be retransmitted in full.
    tap_miss_bytes,
    /// Datagrams with references for which this node had tapped different bytes than the primary received.
    tap_mismatches,
    /// Log frames retransmitted.
    frames_retransmitted,
    /// Expirations of the log's retransmission timer.
    timeouts,
    /// Log batches completed for sending.
    batches_closed,
    /// Log batches confirmed by a peer.
    batches_confirmed,
    /// Log records that could not be appended because the send window was full.
    window_full,
    /// Peak number of unconfirmed log frames per session.
    window_high_water,
    /// Log confirmations sent.
    confirms_sent,
    /// Log confirmations received.
    confirms_received,
    /// Log frames accepted.
    frames_received,
    /// Payload bytes of the log frames accepted.
    bytes_received,
    /// Log frames accepted out of order.
    frames_out_of_order,
    /// Log batches received completely.
    batches_received,
    /// Datagrams rejected because the session was not open.
    rejected_closed,
    /// Datagrams rejected as malformed or truncated.
    rejected_malformed,
    /// Datagrams rejected because of a different link protocol version.
    rejected_version,
    /// Datagrams rejected because they belong to another channel.
    rejected_channel,
    /// Datagrams rejected because they belong to an earlier epoch.
    rejected_stale_epoch,
    /// Datagrams rejected because they belong to a later epoch.
    rejected_future_epoch,
    /// Datagrams rejected because they belong to another incarnation of either node.
    rejected_incarnation,
    /// Datagrams rejected because they were encrypted with an unknown key.
    rejected_unknown_key,
    /// Datagrams rejected because authentication failed.
    rejected_unauthentic,
    /// Datagrams rejected by replay protection.
    rejected_replayed,
    /// Unencrypted datagrams rejected because of an invalid checksum.
    rejected_checksum,
    /// Log frames rejected as too long, because the nodes have different link MTUs.
    rejected_frame_too_long,
    /// Log frames rejected as duplicates.
    rejected_duplicate,
    /// Log frames rejected because they were beyond the receive window.
    rejected_beyond_window,
    /// Log frames rejected because the buffer of unapplied batches was full.
    rejected_no_room,
    /// Confirmations rejected because they covered frames that were never sent.
    rejected_confirms_unsent,
    /// Log batches rejected as too long or malformed, which leaves the node out of sync.
    rejected_batch,
    /// Datagrams rejected because an earlier batch of the epoch was rejected.
    rejected_out_of_sync,
}

impl SessionCounters {
    pub(super) fn count(&mut self, reason: &Rejected) {
        let counter = match reason {
            Rejected::Closed => &mut self.rejected_closed,
            Rejected::Malformed(FrameError::Version(_)) => &mut self.rejected_version,
            Rejected::Malformed(_)
            | Rejected::NoTap
            | Rejected::Seal(SealError::Truncated { .. }) => &mut self.rejected_malformed,
            Rejected::Seal(SealError::UnknownKey(_)) => &mut self.rejected_unknown_key,
            Rejected::Seal(SealError::Unauthentic) => &mut self.rejected_unauthentic,
            Rejected::Seal(SealError::Replayed(_)) => &mut self.rejected_replayed,
            Rejected::Seal(SealError::Checksum { .. }) => &mut self.rejected_checksum,
            Rejected::Channel { .. } => &mut self.rejected_channel,
            Rejected::StaleEpoch { .. } => &mut self.rejected_stale_epoch,
            Rejected::FutureEpoch { .. } => &mut self.rejected_future_epoch,
            Rejected::Incarnation => &mut self.rejected_incarnation,
            Rejected::FrameTooLong { .. } => &mut self.rejected_frame_too_long,
            Rejected::Duplicate(_) => &mut self.rejected_duplicate,
            Rejected::BeyondWindow { .. } => &mut self.rejected_beyond_window,
            Rejected::NoRoom(_) => &mut self.rejected_no_room,
            Rejected::ConfirmsUnsent => &mut self.rejected_confirms_unsent,
            Rejected::BatchTooLong { .. } | Rejected::TornBatch(_) => &mut self.rejected_batch,
            Rejected::OutOfSync => &mut self.rejected_out_of_sync,
        };
        *counter += 1;
    }
}
