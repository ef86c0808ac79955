//! A worker's handle to a DPDK port.

use std::net::IpAddr;
use std::os::fd::BorrowedFd;

use arrayvec::ArrayVec;
use dpdk::{ChecksumStatus, Mbuf, Mempool, QueuePair};
use engine::wire::ethernet::{self, Mac};

use super::tunnel;
use super::tunnels::Tunnels;
use super::{BURST, Frame, Nic, Offloads, RxChecksum, TxChecksum};
use crate::counters::Counters;

/// One queue pair of a DPDK port, and the pool that its frames are allocated from. A worker has no queue pair if the
/// port has fewer queue pairs than there are workers.
#[derive(Debug)]
pub struct DpdkNic {
    queues: Option<QueuePair>,
    /// Replaces the queues on a link that goes through the host's network.
    tunnel: Option<Box<Tunnels<Mbuf>>>,
    pool: Mempool,
    gso_pool: Option<Mempool>,
    /// The pool of the GSO frames that the port receives.
    lro_pool: Option<Mempool>,
    mac: Mac,
    mtu: u16,
    offloads: Offloads,
}

impl DpdkNic {
    #[must_use]
    pub fn new(port: &dpdk::Port, mac: Mac, queues: Option<QueuePair>, pool: Mempool) -> DpdkNic {
        let (supported, gso_pool) = (port.offloads(), port.long_frames().send);
        let offloads = Offloads {
            tx_ipv4_checksum: supported.tx_ipv4_checksum,
            tx_tcp_checksum: supported.tx_tcp_checksum,
            tso: gso_pool.is_some(),
            ipv4_only: !port.offloads_ipv6(),
        };
        let lro_pool = port.long_frames().receive;
        DpdkNic { queues, tunnel: None, pool, gso_pool, lro_pool, mac, mtu: port.mtu(), offloads }
    }

    /// Gives up the transmit offloads that `other` lacks, so that this NIC's frames can leave there.
    pub fn restrict_offloads(&mut self, other: &DpdkNic) {
        self.offloads.tx_ipv4_checksum &= other.offloads.tx_ipv4_checksum;
        self.offloads.tx_tcp_checksum &= other.offloads.tx_tcp_checksum;
        self.offloads.tso &= other.offloads.tso;
        self.offloads.ipv4_only |= other.offloads.ipv4_only;
        self.gso_pool = self.gso_pool.filter(|_| self.offloads.tso);
        // The backlog copies the frames of all networks to this NIC's pools.
        self.lro_pool = self.lro_pool.or(other.lro_pool);
    }

    /// Creates a share of a link without a port.
    #[must_use]
    pub fn for_tunnel(
        tunnel: Tunnels<Mbuf>,
        mtu: u16,
        pool: Mempool,
        gso_pool: Option<Mempool>,
    ) -> DpdkNic {
        let offloads = Offloads { tso: gso_pool.is_some(), ..tunnel::OFFLOADS };
        DpdkNic {
            queues: None,
            tunnel: Some(Box::new(tunnel)),
            pool,
            gso_pool,
            lro_pool: None,
            mac: tunnel::MAC,
            mtu,
            offloads,
        }
    }
}

impl Nic for DpdkNic {
    type Frame = Mbuf;

    fn mac(&self) -> Mac {
        self.mac
    }

    fn mtu(&self) -> u16 {
        self.mtu
    }

    fn offloads(&self) -> Offloads {
        self.offloads
    }

    fn has_queues(&self) -> bool {
        self.queues.is_some() || self.tunnel.is_some()
    }

    fn maintain(&mut self) {
        if let Some(queues) = &mut self.queues {
            queues.tx.maintain();
        }
    }

    fn set_tunnel_peers(&mut self, hosts: &[IpAddr]) {
        self.tunnel.iter_mut().for_each(|tunnel| tunnel.set_peers(hosts));
    }

    fn add_drops(&self, counters: &mut Counters) {
        self.tunnel.iter().for_each(|tunnel| tunnel.add_drops(counters));
        let Some(QueuePair { rx, tx }) = &self.queues else { return };
        counters.drop_vlan += rx.foreign_frames();
        counters.drop_too_long += rx.counters().chains_dropped + tx.counters().too_long;
        counters.drop_nic_refused += tx.counters().refused;
    }

    #[inline]
    fn receive(&mut self, into: &mut ArrayVec<Mbuf, BURST>) {
        if let Some(queues) = &mut self.queues {
            queues.rx.receive(into);
        } else if let Some(tunnel) = &mut self.tunnel {
            tunnel.receive(into, |len| match len <= ethernet::HEADER_LEN + usize::from(self.mtu) {
                true => self.pool.allocate(),
                false => self.gso_pool?.allocate(),
            });
        }
    }

    #[inline]
    fn allocate(&mut self) -> Option<Mbuf> {
        self.pool.allocate()
    }

    #[inline]
    fn allocate_gso(&mut self) -> Option<Mbuf> {
        self.gso_pool?.allocate()
    }

    fn allocate_received(&mut self, len: usize) -> Option<Mbuf> {
        // A port without LRO can receive more than its MTU, if that fits into a buffer.
        let is_short = len <= ethernet::HEADER_LEN + usize::from(self.mtu);
        match self.lro_pool.or(self.gso_pool) {
            Some(pool) if !is_short => Mbuf::allocate_gso(&pool),
            _ => self.pool.allocate(),
        }
    }

    #[inline]
    fn transmit(&mut self, burst: &mut ArrayVec<Mbuf, BURST>) {
        if let Some(queues) = &mut self.queues {
            queues.tx.transmit(burst);
        } else if let Some(tunnel) = &mut self.tunnel {
            tunnel.transmit(burst);
        }
    }

    #[inline]
    fn gathers(&self) -> bool {
        self.gso_pool.is_some() && self.queues.as_ref().is_some_and(|queues| queues.tx.gathers())
    }

    fn transmit_gathered(&mut self, burst: &mut ArrayVec<Mbuf, BURST>, payload: &[&[u8]]) {
        if let Some(queues) = &mut self.queues {
            queues.tx.transmit_gathered(burst, payload);
        }
    }

    fn arm(&mut self) -> Option<BorrowedFd<'_>> {
        match &self.tunnel {
            Some(tunnel) => tunnel.descriptor(),
            None => self.queues.as_mut()?.rx.arm(),
        }
    }

    fn disarm(&mut self, failed: bool) {
        if let Some(queues) = &mut self.queues {
            queues.rx.disarm(failed);
        }
    }
}

impl Frame for Mbuf {
    #[inline]
    fn bytes(&self) -> &[u8] {
        self.data()
    }

    #[inline]
    fn bytes_mut(&mut self) -> &mut [u8] {
        self.data_mut()
    }

    #[inline]
    fn append(&mut self, bytes: &[u8]) -> bool {
        self.extend_from_slice(bytes)
    }

    #[inline]
    fn grow(&mut self, count: usize) -> Option<&mut [u8]> {
        Mbuf::append(self, count)
    }

    #[inline(always)]
    fn prefetch(address: *const u8) {
        dpdk::prefetch(address);
    }

    #[inline]
    fn truncate(&mut self, len: usize) {
        Mbuf::truncate(self, len);
    }

    #[inline]
    fn rx_checksum(&self) -> RxChecksum {
        match Mbuf::rx_checksum(self) {
            ChecksumStatus::Unknown => RxChecksum::Unknown,
            ChecksumStatus::Good => RxChecksum::Good,
            ChecksumStatus::Bad => RxChecksum::Bad,
        }
    }

    #[inline]
    fn needs_offload(&self) -> bool {
        Mbuf::is_unfinished(self)
    }

    #[inline]
    fn rx_mss(&self) -> Option<u16> {
        self.rx_segment_size()
    }

    fn set_unfinished(&mut self, mss: Option<u16>) {
        Mbuf::set_unfinished(self, mss);
    }

    #[inline]
    fn reuse(&mut self) {
        self.clear_offloads();
    }

    #[inline]
    fn insert_vlan(&mut self, id: u16) -> bool {
        dpdk::vlan::insert(self, id)
    }

    #[inline]
    fn strip_vlan(&mut self, id: u16) {
        dpdk::vlan::strip(self, id);
    }

    #[inline]
    fn request_tx_checksum(&mut self, request: TxChecksum) {
        let TxChecksum { l2_len, l3_len, is_ipv6, ipv4, tcp, l4_len, mss } = request;
        Mbuf::request_tx_checksum(
            self,
            dpdk::TxChecksum { l2_len, l3_len, l4_len, is_ipv6, ipv4, tcp, udp: false },
        );
        if let Some(mss) = mss {
            self.request_segmentation(mss);
        }
    }
}
