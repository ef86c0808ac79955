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
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A session's counters, accumulated over all epochs since its creation.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
        pub struct SessionCounters {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl SessionCounters {
            /// Iterates over the name and value of each counter, in declaration order.
            pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
                [$((stringify!($name), self.$name),)*].into_iter()
            }
        }
    };
}

counters! {
    /// Data frames sent, excluding retransmissions. `bytes_sent` counts their payload bytes.
    frames_sent,
    bytes_sent,
    /// Data frames retransmitted. `timeouts` counts expirations of the retransmission timer.
    frames_retransmitted,
    timeouts,
    batches_closed,
    batches_confirmed,
    /// Records that could not be appended because the window was full.
    window_full,
    /// Peak number of unconfirmed frames.
    window_high_water,
    confirms_sent,
    confirms_received,
    /// Data frames accepted. The next two counters are their payload bytes and the number that arrived out of order.
    frames_received,
    bytes_received,
    frames_out_of_order,
    batches_received,
    /// Rejected datagrams. This counter and those that follow correspond to the variants of [`Rejected`].
    rejected_closed,
    rejected_malformed,
    rejected_version,
    rejected_channel,
    rejected_stale_epoch,
    rejected_future_epoch,
    rejected_incarnation,
    rejected_unknown_key,
    rejected_unauthentic,
    rejected_replayed,
    rejected_checksum,
    rejected_frame_too_long,
    rejected_duplicate,
    rejected_beyond_window,
    rejected_no_room,
    rejected_confirms_unsent,
    rejected_batch,
    rejected_out_of_sync,
}

impl SessionCounters {
    pub(super) fn count(&mut self, reason: &Rejected) {
        let counter = match reason {
            Rejected::Closed => &mut self.rejected_closed,
            Rejected::Malformed(FrameError::Version(_)) => &mut self.rejected_version,
            Rejected::Malformed(_) | Rejected::Seal(SealError::Truncated { .. }) => {
                &mut self.rejected_malformed
            }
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
