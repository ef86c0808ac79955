//! Errors that can be planted, to check that the model finds them.

/// A rule that is broken on purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, clap::ValueEnum)]
pub enum Mutant {
    /// Packets leave before the backup has confirmed their log.
    ReleasesBeforeConfirmation,
    /// The gate opens when the removal of the backup is proposed, not when it is committed.
    OpensBeforeCommit,
    /// A backup that suspects its primary serves without asking the register.
    TakesOverWithoutRegister,
    /// A change is written whatever the register holds by then.
    WritesBlindly,
    /// A joining node is counted in before it has the log of all that left before the gate closed.
    CountsInUnsettled,
    /// An admission is given up, and the gate opened, while the change that counts the partner in
    /// may still take effect.
    AbandonsWhileCountingIn,
    /// A run counts as ended when any other run of its node is known, older or newer.
    AnotherRunMeansEnded,
    /// A late heartbeat makes an earlier run the peer's current one.
    FormerRunReturns,
    /// A node outside the in-sync set takes over with the state that it once had.
    RemovedTakesOver,
    /// A new primary goes on confirming the log of the old one.
    ConfirmsAfterTakeover,
    /// A confirmation of an earlier log counts for the present one.
    ConfirmsAnyLog,
    /// A node that has dropped its state serves when its late proposal wins.
    ServesWithoutState,
    /// A node asks to serve while it reports that it is spare.
    AsksAsSpare,
    /// A starting node does not report that it has asked to serve.
    AsksUnsaid,
    /// A node that has asked to serve accepts an invitation to form a pair.
    JoinsWhileAsking,
    /// The service is handed over before all that was logged is confirmed.
    HandsOverUnsettled,
    /// In a switchover, the successor opens its gate if the former primary has ended.
    ServesBesideTheEnded,
    /// In a switchover, the successor serves before the former primary has quiesced.
    ServesBesideTheFormer,
    /// A joining node that missed its admission and a switchover to it serves at once.
    ServesWhenCountedInUnheard,
    /// A primary with more workers than its successor leaves itself out of the view that it proposes, which then equals
    /// the view of the successor's takeover.
    ViewOmitsProposer,
    /// A successor drops the snapshots that it has restored when the primary falls silent.
    DropsRestoredState,
    /// Pair: a node ignores its own stall.
    NeverDoubts,
    /// Pair: the gate opens before a reachable backup has acknowledged its removal.
    OpensUnacknowledged,
    /// Pair: a primary goes on without its backup before the detection timeout.
    RemovesEarly,
    /// Pair: a joining node ignores its own stall.
    JoinsWithoutQuarantine,
    /// Pair: the gate opens for a removed backup whose last heartbeat reported that it was joining.
    TrustsJoiningHeartbeat,
    /// Fence: the gate opens without the fence when a removed backup falls silent.
    FenceSkipped,
    /// Fence: a backup acknowledges its removal while its command is running.
    AcknowledgesWhileFencing,
}
