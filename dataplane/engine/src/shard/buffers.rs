//! Reports when the [automatic sizing](crate::tcp::sizing) of buffers is short of memory.

use super::Shard;

/// A shortage of buffers, which slows down the connections that hold the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BufferShortage {
    /// The affected service that holds the most buffers.
    pub service: u16,
    /// Whether the service's own limit is the cause, rather than the size of the shard.
    pub is_service_limit: bool,
}

impl Shard {
    /// Reports if at least three quarters of the buffers that a service may use are taken.
    #[must_use]
    pub fn buffer_shortage(&self) -> Option<BufferShortage> {
        let blocks = &self.shared.buffers.blocks;
        let affected = (0..self.config.services.len()).filter(|&service| blocks.is_low(service));
        let largest = affected.max_by_key(|&service| blocks.used_by(service))?;
        Some(BufferShortage {
            service: self.files.current_version(largest as u16),
            is_service_limit: blocks.is_own_limit_tighter(largest),
        })
    }
}
