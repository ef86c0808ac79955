//! While the node is dropping frames, a connect timeout does not show that the backend has failed.

use super::Shard;
use crate::time::Instant;

/// How long timeouts are attributed to the node's own frame loss. After that, they count again, so
/// that a permanently overloaded node still detects a dead backend.
pub const MAX_EXCUSED_US: u64 = 10_000_000;
/// How long after the node's last frame loss a connect timeout counts again. It allows two SYNs.
pub const LOSS_RECOVERY_US: u64 = 3_000_000;

impl Shard {
    /// Returns the time of the last [`Input::FrameLoss`](super::Input::FrameLoss).
    #[must_use]
    pub fn frame_loss_at(&self) -> Option<Instant> {
        self.shared.frame_loss_at
    }
}
