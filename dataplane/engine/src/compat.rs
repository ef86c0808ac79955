//! Deprecated aliases from earlier releases. Code that uses them compiles with a warning that gives the new name.

use crate::config::CommitRule;

/// See [`CommitRule`].
#[deprecated(since = "0.2.0", note = "renamed to `CommitRule`")]
pub type Commit = CommitRule;

#[allow(non_upper_case_globals)]
impl CommitRule {
    /// See [`CommitRule::All`].
    #[deprecated(since = "0.2.0", note = "renamed to `CommitRule::All`")]
    pub const Swmu: CommitRule = CommitRule::All;
    /// See [`CommitRule::Early`].
    #[deprecated(since = "0.2.0", note = "renamed to `CommitRule::Early`")]
    pub const Swfr: CommitRule = CommitRule::Early;
    /// See [`CommitRule::Majority`].
    #[deprecated(since = "0.2.0", note = "renamed to `CommitRule::Majority`")]
    pub const Quorum: CommitRule = CommitRule::Majority;
}
