//! Read-only views of a shard, one for each subject.

mod connections;
mod forwarded;
mod forwarded_ref;
mod legs;
mod lookup;
mod pools;
mod tls;

pub use connections::ConnectionsView;
pub use forwarded::{ForwardedInfo, ForwardedView};
pub use forwarded_ref::ForwardedRef;
pub use legs::Legs;
pub use lookup::{TablePosition, prefetch_connections};
pub use pools::PoolsView;
pub use tls::TlsView;

use super::Shard;

impl Shard {
    #[inline(always)]
    #[must_use]
    pub fn connections(&self) -> ConnectionsView<'_> {
        ConnectionsView { shard: self }
    }

    #[inline(always)]
    #[must_use]
    pub fn forwarded(&self) -> ForwardedView<'_> {
        ForwardedView { shard: self }
    }

    #[inline(always)]
    #[must_use]
    pub fn pools(&self) -> PoolsView<'_> {
        PoolsView { shard: self }
    }

    #[inline(always)]
    #[must_use]
    pub fn tls(&self) -> TlsView<'_> {
        TlsView { shard: self }
    }
}
