//! The packet sockets of one kernel interface, and their replacement when the interface is recreated.

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use libc::{SOL_PACKET, c_int};

use super::{Configured, Counts, Receiver, Sender, Socket, Successor, checked};
use crate::error::PortError;
use crate::mempool::Mempool;
use crate::port::{Link, PortConfig, Stats};
use crate::system;

#[derive(Debug)]
pub(in crate::port) struct Interface {
    name: String,
    index: c_int,
    pub mac: [u8; 6],
    /// One socket per queue pair. Never empty.
    sockets: Vec<Arc<Socket>>,
    /// The settings for reopening the interface after it has been recreated.
    config: PortConfig,
    pool: Mempool,
    configured: Configured,
}

type Queues = Vec<(Receiver, Sender)>;

impl Interface {
    /// Opens the interface named by the `iface` option, and raises its MTU if it is too small.
    pub fn open(
        config: &PortConfig,
        pool: &Mempool,
        configured: &Configured,
    ) -> Result<(Interface, Queues), PortError> {
        Self::open_with_counters(
            config,
            pool,
            configured,
            (0..configured.queues).map(|_| Arc::default()),
        )
    }

    fn open_with_counters(
        config: &PortConfig,
        pool: &Mempool,
        configured: &Configured,
        counts: impl Iterator<Item = Arc<Counts>>,
    ) -> Result<(Interface, Queues), PortError> {
        let name = config.option("iface").unwrap_or_default();
        let ioctl = |query| {
            let missing = || PortError::NoSuchInterface { interface: name.to_owned() };
            system::query_interface(name, query).ok_or_else(missing)
        };
        let index = ioctl(libc::SIOCGIFINDEX)?;
        let address = ioctl(libc::SIOCGIFHWADDR)?;
        let mut mtu = ioctl(libc::SIOCGIFMTU)?;

        // SAFETY: `SIOCGIFINDEX` has filled in this field of the union.
        let index = unsafe { index.ifr_ifru.ifru_ifindex };
        // SAFETY: `SIOCGIFHWADDR` has filled in this field of the union.
        let address = unsafe { address.ifr_ifru.ifru_hwaddr.sa_data };
        // SAFETY: `SIOCGIFMTU` has filled in this field of the union.
        let mtu_too_small = unsafe { mtu.ifr_ifru.ifru_mtu } < config.mtu.into();
        let mac = std::array::from_fn(|at| address[at].to_ne_bytes()[0]);

        // Each queue has its own socket. A fanout group delivers each frame to only one of them.
        let mut sockets = Vec::new();
        let mut queues = Vec::new();
        for counts in counts {
            let socket =
                Arc::new(step(name, "opening a packet socket", Socket::new(config, counts))?);
            let receiver = Receiver::new(&socket, config, pool, configured);
            let receiver = step(name, "creating the receive ring (framecnt x framesz)", receiver)?;
            step(name, "binding a packet socket", socket.bind(index))?;
            if configured.queues > 1 {
                let joined = socket.join(sockets.first(), configured.steering);
                step(name, "joining the fanout group", joined)?;
            }
            queues.push((receiver, Sender(Arc::clone(&socket))));
            sockets.push(socket);
        }

        if mtu_too_small {
            mtu.ifr_ifru.ifru_mtu = config.mtu.into();
            // SAFETY: the call reads a valid request that holds the interface name and an MTU.
            let result = unsafe { libc::ioctl(sockets[0].raw(), libc::SIOCSIFMTU, &mtu) };
            step(name, "setting the MTU", checked(result))?;
        }

        let interface = Interface {
            name: name.to_owned(),
            index,
            mac,
            sockets,
            config: config.clone(),
            pool: *pool,
            configured: *configured,
        };
        Ok((interface, queues))
    }

    /// See [`Port::reattach`](crate::Port::reattach).
    pub fn reattach(&mut self) -> Result<bool, PortError> {
        if self.sockets[0].is_bound() || !system::interface_exists(&self.name) {
            return Ok(false);
        }
        let counts = self.sockets.iter().map(|socket| Arc::clone(&socket.counts));
        let (mut new, queues) =
            Self::open_with_counters(&self.config, &self.pool, &self.configured, counts)?;
        new.set_all_multicast(self.config.all_multicast)?;
        // Peers still use the old MAC address, which the new interface may filter out.
        new.set_promiscuous(self.config.promiscuous || new.mac != self.mac)?;
        new.mac = self.mac;
        for (old, (receiver, Sender(socket))) in self.sockets.iter().zip(queues) {
            old.count_kernel_drops();
            old.successor
                .get_or_init(|| Successor { socket, receiver: Mutex::new(Some(receiver)) });
        }
        *self = new;
        Ok(true)
    }

    pub fn set_promiscuous(&mut self, on: bool) -> Result<(), PortError> {
        self.config.promiscuous = on;
        step(
            &self.name,
            "setting promiscuous mode",
            self.set_membership(libc::PACKET_MR_PROMISC, on),
        )
    }

    pub fn set_all_multicast(&mut self, on: bool) -> Result<(), PortError> {
        self.config.all_multicast = on;
        step(
            &self.name,
            "setting all-multicast mode",
            self.set_membership(libc::PACKET_MR_ALLMULTI, on),
        )
    }

    /// Sets a mode through a socket membership, which the kernel drops when the process exits or crashes.
    fn set_membership(&self, kind: c_int, on: bool) -> io::Result<()> {
        let request = libc::packet_mreq {
            mr_ifindex: self.index,
            mr_type: kind as u16,
            mr_alen: 0,
            mr_address: [0; 8],
        };
        // Memberships are reference-counted, so drop any existing one first.
        self.sockets[0].set(SOL_PACKET, libc::PACKET_DROP_MEMBERSHIP, &request)?;
        if on {
            self.sockets[0].set(SOL_PACKET, libc::PACKET_ADD_MEMBERSHIP, &request)
        } else {
            Ok(())
        }
    }

    pub fn link(&self) -> Link {
        Link { up: !system::interface_is_down(&self.name), speed_mbps: 0 }
    }

    pub fn stats(&self) -> Stats {
        let mut sum = Stats::default();
        for socket in &self.sockets {
            let counts = &socket.counts;
            socket.count_kernel_drops();
            sum.rx_packets += counts.rx_packets.load(Relaxed);
            sum.rx_bytes += counts.rx_bytes.load(Relaxed);
            sum.rx_missed += counts.rx_missed.load(Relaxed);
            sum.rx_no_mbuf += counts.rx_no_mbuf.load(Relaxed);
            sum.tx_packets += counts.tx_packets.load(Relaxed);
            sum.tx_bytes += counts.tx_bytes.load(Relaxed);
            sum.tx_errors += counts.tx_errors.load(Relaxed);
        }
        sum
    }

    /// Returns the same counters as `stats`, under DPDK's generic names.
    pub fn xstats(&self) -> Vec<(String, u64)> {
        let stats = self.stats();
        let named = [
            ("rx_good_packets", stats.rx_packets),
            ("tx_good_packets", stats.tx_packets),
            ("rx_good_bytes", stats.rx_bytes),
            ("tx_good_bytes", stats.tx_bytes),
            ("rx_missed_errors", stats.rx_missed),
            ("rx_errors", stats.rx_errors),
            ("tx_errors", stats.tx_errors),
            ("rx_mbuf_allocation_errors", stats.rx_no_mbuf),
        ];
        named.map(|(name, count)| (name.to_owned(), count)).into()
    }
}

fn step<T>(device: &str, step: &'static str, result: io::Result<T>) -> Result<T, PortError> {
    result.map_err(|error| {
        let (device, reason) = (device.to_owned(), error.to_string());
        match error.kind() {
            io::ErrorKind::PermissionDenied => PortError::NotPermitted { device, log: reason },
            _ => PortError::Refused { device, step, reason, log: String::new() },
        }
    })
}
