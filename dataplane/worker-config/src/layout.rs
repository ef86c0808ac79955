//! How a cluster's connections, addresses and shards are divided among its groups.

use std::ops::Range;

use engine::addr::Addr;
use engine::hash::shard_of;
use engine::wire::ethernet::Mac;

/// Distance between the control ports of consecutive groups. The ports in between are for session channels.
pub const PORTS_PER_GROUP: u16 = 1025;

/// How connections are assigned to groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Split {
    /// By VIP. Each group has its own VMAC and a full set of shards.
    Address,
    /// By flow hash. The first group owns all VIPs and the VMAC, and each group owns a range of the shards.
    #[default]
    Hash,
}

/// The division of a cluster into groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// Number of groups, from 1 to [`MAX_GROUPS`](contract::MAX_GROUPS).
    pub groups: u8,
    /// How connections are assigned to groups. Has no effect if there is only one group.
    pub split: Split,
    /// Number of shards, as in the engine's configuration. With [`Split::Hash`], a multiple of `groups`.
    pub shards: u16,
}

impl Layout {
    /// Returns the group that announces `vip`. The VIPs of each IP version are assigned round-robin.
    #[must_use]
    pub fn group_of_address(self, vips: &[Addr], vip: Addr) -> Option<u8> {
        let position = vips
            .iter()
            .filter(|other| other.is_same_version(&vip))
            .position(|other| *other == vip)?;
        Some(if self.split == Split::Address { position as u8 % self.groups } else { 0 })
    }

    /// Returns the group of a flow hash. Applies to [`Split::Hash`] only.
    #[inline]
    #[must_use]
    pub fn group_of_hash(self, hash: u32) -> u8 {
        let shard = u32::from(shard_of(hash, self.shards));
        (shard * u32::from(self.groups) / u32::from(self.shards)) as u8
    }

    #[must_use]
    pub fn shards_of(self, group: u8) -> Range<u16> {
        let (per_group, group) = (self.shards / u16::from(self.groups), u16::from(group));
        if self.split == Split::Hash {
            group * per_group..(group + 1) * per_group
        } else {
            0..self.shards
        }
    }

    /// Returns the virtual MAC address of `group`, derived from `first`, the address of the first group.
    #[must_use]
    pub fn vmac(self, mut first: Mac, group: u8) -> Mac {
        // Leave the last byte unchanged, because operators use it to number their clusters.
        first.0[3] ^= if self.split == Split::Address { group } else { 0 };
        first
    }

    /// Returns whether multiple groups share the same VIPs.
    pub fn shares_addresses(self) -> bool {
        self.groups > 1 && self.split == Split::Hash
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vips_of_each_ip_version_are_assigned_round_robin() {
        let vips = ["10.0.0.1", "fd00::1", "10.0.0.2", "fd00::2", "10.0.0.3"]
            .map(|text| text.parse().unwrap());
        let layout = Layout { groups: 2, split: Split::Address, shards: 4 };
        assert_eq!(vips.map(|vip| layout.group_of_address(&vips, vip).unwrap()), [0, 0, 1, 1, 0]);
        assert_eq!(layout.group_of_address(&vips[1..], vips[0]), None);
    }

    #[test]
    fn group_of_a_hash_owns_its_shard() {
        for (groups, shards) in [(1, 7), (2, 8), (3, 21), (4, 4096)] {
            let layout = Layout { groups, split: Split::Hash, shards };
            for hash in 0..1 << 16 {
                assert!(
                    layout.shards_of(layout.group_of_hash(hash)).contains(&shard_of(hash, shards))
                );
            }
        }
    }
}
