//! Mutants: deliberate bugs that verify that the model checker detects violations.

/// A deliberately broken rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, clap::ValueEnum)]
pub enum Mutant {
    /// Packets are released before the backup has confirmed their log.
    ReleasesBeforeConfirmation,
    /// The gate opens when the removal of the backup is proposed, instead of when it is committed.
    OpensBeforeCommit,
    /// A backup that suspects its primary starts serving without a register change.
    TakesOverWithoutRegister,
    /// A change is written regardless of the register's current value.
    WritesBlindly,
    /// A joining node is added before it holds the log for all packets released before the gate closed.
    AdmitsBeforeCatchUp,
    /// An admission is aborted and the gate is opened while the change that adds the partner may still take effect.
    AbortsPendingAdmission,
    /// An incarnation is considered ended if any other incarnation of its node is known, even an older one.
    AnyIncarnationMeansEnded,
    /// A delayed heartbeat makes an earlier incarnation of the peer current again.
    OldIncarnationReturns,
    /// A node outside the in-sync set takes over with its stale state.
    RemovedTakesOver,
    /// A new primary keeps confirming the old primary's log.
    ConfirmsAfterTakeover,
    /// A confirmation for an earlier log is accepted for the current log.
    ConfirmsAnyLog,
    /// A node that has dropped its state starts serving when its delayed proposal wins.
    ServesWithoutState,
    /// A node proposes to serve while it still reports itself as a spare.
    ProposesAsSpare,
    /// A starting node does not report that it has proposed to serve.
    ProposesUnannounced,
    /// A node that has proposed to serve accepts an invitation to form a pair.
    JoinsWhileProposing,
    /// A switchover completes before the whole log is confirmed.
    SwitchesOverUnconfirmed,
    /// In a switchover, the successor opens its gate if the previous primary has exited.
    OpensAfterPrimaryExit,
    /// In a switchover, the successor starts serving before the previous primary has quiesced.
    ServesBeforeQuiesce,
    /// A joining node that missed both its admission and a switchover to it starts serving immediately.
    ServesAfterMissedAdmission,
    /// A primary with more workers than its successor omits itself from the proposed view, which is then identical to
    /// the view that the successor would propose in a takeover.
    ViewOmitsProposer,
    /// A successor drops its restored snapshots when the primary becomes unresponsive.
    DropsRestoredState,
    /// A holder that was absent for the holder timeout serves without renewing its view.
    LeaseNeverLapses,
    /// A proposal from before that absence counts as a renewal.
    OldProposalRenews,
    /// In a pair, a node skips the quarantine after a stall.
    SkipsQuarantine,
    /// In a pair, the gate opens before a reachable backup has acknowledged its removal.
    OpensUnacknowledged,
    /// In a pair, a primary removes its backup before the detection timeout expires.
    RemovesEarly,
    /// In a pair, a joining node skips the quarantine after a stall.
    JoinsWithoutQuarantine,
    /// In a pair, the gate opens for a removed backup whose last heartbeat reported that it was joining.
    TrustsJoiningHeartbeat,
    /// In a fenced pair, the gate opens without fencing when a removed backup becomes unresponsive.
    FenceSkipped,
    /// In a fenced pair, a backup acknowledges its removal while its fence command is running.
    AcknowledgesWhileFencing,
}
