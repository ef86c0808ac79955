//! The predecessors of [`ConnectionEnd`](crate::shard::ConnectionEnd) and [`Stats`](crate::counters::Stats).

use super::convert;
use crate::addr::{Endpoint, Flow};
use crate::counters::Counters;
use crate::shard::{Coverage, Protection, ReplayCause, Shard, Why};
use crate::tls::{TlsFailure, Version};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ended {
    pub flow: Flow,
    pub behind: Option<Endpoint>,
    pub service: u16,
    pub server: Option<(u16, u16)>,
    pub bytes_in: u64,
    pub bytes_out: u64,
    pub lasted_us: u64,
    pub waited_ms: u32,
    pub why: Why,
    pub coverage: Option<Coverage>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EndRecord {
    pub ended: Ended,
    pub replay_cause: Option<ReplayCause>,
    pub protection: Option<Protection>,
    pub tls_version: Option<Version>,
    pub tls_failure: Option<TlsFailure>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExtraCounters {}

impl ExtraCounters {
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        std::iter::empty()
    }
}

impl Shard {
    /// See [`Shard::take_connection_ends`].
    pub fn take_ended(&mut self, mut report: impl FnMut(Ended)) -> u64 {
        self.take_end_records(|record| report(record.ended))
    }

    /// See [`Shard::take_connection_ends`].
    pub fn take_end_records(&mut self, mut report: impl FnMut(EndRecord)) -> u64 {
        self.take_connection_ends(|end| {
            let ended = convert!(end => Ended {
                flow behind service server bytes_in bytes_out lasted_us waited_ms why coverage;
            });
            report(convert!(end => EndRecord { replay_cause protection tls_version tls_failure; ended }));
        })
    }

    /// See [`Shard::stats`].
    #[must_use]
    pub fn counters(&self) -> &Counters {
        self.stats()
    }

    /// See [`Shard::stats`].
    #[must_use]
    pub fn extra_counters(&self) -> &ExtraCounters {
        &ExtraCounters {}
    }
}
