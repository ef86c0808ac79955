//! Steers each received frame to the queue of the worker that handles it, with an RSS table on a NIC and with a BPF
//! program on a packet socket.

use dpdk_sys as sys;
use libc::{
    BPF_A, BPF_ABS, BPF_ALU, BPF_B, BPF_IMM, BPF_JA, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_K, BPF_LD,
    BPF_LDX, BPF_MEM, BPF_MISC, BPF_MOD, BPF_RET, BPF_RSH, BPF_ST, BPF_TAX, BPF_TXA, BPF_W, BPF_X,
    BPF_XOR,
};

/// The mapping from a frame's flow hash to a worker: the hash modulo `buckets`, modulo `workers`.
///
/// The flow hash is the lower half of the Toeplitz hash of the addresses and ports. Its key has a period of 16 bits, so
/// the hash depends only on the XOR of the input's 16-bit words.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Steering {
    /// The first 16 bits of the RSS key.
    pub key: u16,
    pub buckets: u16,
    pub workers: u16,
    /// Whether UDP is hashed in addition to TCP. All other frames go to the first queue.
    pub udp: bool,
}

impl Steering {
    /// Creates the mapping for TCP only. `rss_key` must have a period of 16 bits.
    #[must_use]
    pub fn new(rss_key: &[u8; 40], buckets: u16, workers: u16) -> Steering {
        let key = u16::from_be_bytes([rss_key[0], rss_key[1]]);
        Steering { key, buckets: buckets.max(1), workers: workers.max(1), udp: false }
    }

    #[must_use]
    pub fn with_udp(self) -> Steering {
        Steering { udp: true, ..self }
    }

    /// Returns the queue for a flow hash. A worker without a queue is served by the queue that also transmits for it.
    #[must_use]
    pub fn queue_of(&self, hash: u16, queues: u16) -> u16 {
        hash % self.buckets % self.workers % queues
    }

    /// Returns the entries of an RSS table, which a NIC indexes with the low bits of the hash.
    #[must_use]
    pub fn table(&self, entries: u16, queues: u16) -> Vec<u16> {
        (0..entries).map(|hash| self.queue_of(hash, queues)).collect()
    }

    /// Returns the table in the form that `rte_eth_dev_rss_reta_update` takes.
    pub(super) fn reta(&self, entries: u16, queues: u16) -> Vec<sys::rte_eth_rss_reta_entry64> {
        let group = |queues: &[u16]| sys::rte_eth_rss_reta_entry64 {
            mask: u64::MAX >> (64 - queues.len()),
            reta: std::array::from_fn(|index| queues.get(index).copied().unwrap_or(0)),
        };
        self.table(entries, queues).chunks(64).map(group).collect()
    }

    /// Returns a classic BPF program that computes a frame's worker, for `PACKET_FANOUT_CBPF`. It ignores IP options
    /// and extension headers, because the workers can still hand such frames off.
    pub(super) fn fanout_program(&self) -> Vec<libc::sock_filter> {
        // Both IP versions jump ahead to the hash. Any other frame goes to the first queue.
        let ipv4 = self.xor_flow_words(&IPV4);
        let ipv6 = self.xor_flow_words(&IPV6);
        let mut program = vec![load(BPF_W, libc::SKF_AD_OFF + libc::SKF_AD_PROTOCOL)];
        program.extend(ipv4);
        program.push(op(BPF_JMP | BPF_JA, ipv6.len() as u32 + 2));
        program.extend(ipv6);
        program.extend([op(BPF_JMP | BPF_JA, 1), FIRST_QUEUE]);

        // Fold the words to 16 bits. Each set bit then contributes a rotation of the key, which X
        // accumulates.
        program.extend([TAX, op(BPF_ALU | BPF_RSH | BPF_K, 16), XOR_X, op(BPF_ST, 0)]);
        program.push(op(BPF_LDX | BPF_IMM, 0));
        for bit in 0..16 {
            program.extend([
                op(BPF_LD | BPF_MEM, 0),
                jump(BPF_JMP | BPF_JSET | BPF_K, 0x8000 >> bit, 0, 3),
                TXA,
                op(BPF_ALU | BPF_XOR | BPF_K, self.key.rotate_left(bit).into()),
                TAX,
            ]);
        }

        let modulo = |divisor: u16| op(BPF_ALU | BPF_MOD | BPF_K, divisor.into());
        program.extend([TXA, modulo(self.buckets), modulo(self.workers), op(BPF_RET | BPF_A, 0)]);
        program
    }

    /// Returns instructions that expect the EtherType in A, and replace it with the XOR of the
    /// 32-bit words from the source address to the ports. They are skipped for another EtherType.
    fn xor_flow_words(&self, layout: &IpLayout) -> Vec<libc::sock_filter> {
        let &IpLayout { ethertype, protocol_at, source_at, ports_at } = layout;
        let other = if self.udp { libc::IPPROTO_UDP } else { libc::IPPROTO_TCP };
        let mut block = vec![
            load(BPF_B, libc::SKF_NET_OFF + protocol_at),
            if_equal(libc::IPPROTO_TCP as u32, 2, 0),
            if_equal(other as u32, 1, 0),
            FIRST_QUEUE,
            load(BPF_W, libc::SKF_NET_OFF + ports_at),
        ];
        for at in (source_at..ports_at).step_by(4) {
            block.extend([TAX, load(BPF_W, libc::SKF_NET_OFF + at), XOR_X]);
        }

        // The caller appends one more instruction, which is skipped together with the block.
        block.insert(0, if_equal(ethertype as u32, 0, block.len() as u8 + 1));
        block
    }
}

/// The EtherType of an IP version, and the offsets of its fields from the start of the IP header.
struct IpLayout {
    ethertype: i32,
    protocol_at: i32,
    source_at: i32,
    ports_at: i32,
}

const IPV4: IpLayout =
    IpLayout { ethertype: libc::ETH_P_IP, protocol_at: 9, source_at: 12, ports_at: 20 };
const IPV6: IpLayout =
    IpLayout { ethertype: libc::ETH_P_IPV6, protocol_at: 6, source_at: 8, ports_at: 40 };

/// Copies register A to X.
const TAX: libc::sock_filter = op(BPF_MISC | BPF_TAX, 0);
/// Copies register X to A.
const TXA: libc::sock_filter = op(BPF_MISC | BPF_TXA, 0);
const XOR_X: libc::sock_filter = op(BPF_ALU | BPF_XOR | BPF_X, 0);
/// Ends the program with the result 0.
const FIRST_QUEUE: libc::sock_filter = op(BPF_RET | BPF_K, 0);

fn load(size: u32, at: i32) -> libc::sock_filter {
    op(BPF_LD | size | BPF_ABS, at.cast_unsigned())
}

fn if_equal(value: u32, skip_if_true: u8, skip_if_false: u8) -> libc::sock_filter {
    jump(BPF_JMP | BPF_JEQ | BPF_K, value, skip_if_true, skip_if_false)
}

const fn op(code: u32, operand: u32) -> libc::sock_filter {
    jump(code, operand, 0, 0)
}

const fn jump(code: u32, operand: u32, skip_if_true: u8, skip_if_false: u8) -> libc::sock_filter {
    libc::sock_filter { code: code as u16, jt: skip_if_true, jf: skip_if_false, k: operand }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rss_table_follows_the_buckets_of_each_worker() {
        let steering = Steering::new(&[0x6d; 40], 4, 3);
        assert_eq!(steering.table(8, 3), [0, 1, 2, 0, 0, 1, 2, 0]);
        assert_eq!(steering.table(4, 2), [0, 1, 0, 0], "worker 2 transmits through queue 0");
        let reta = steering.reta(72, 3);
        assert_eq!(reta.iter().map(|group| group.mask).collect::<Vec<_>>(), [u64::MAX, 0xff]);
        assert_eq!(reta[1].reta[..4], [0, 1, 2, 0]);
    }
}
