//! Steers each received frame to the queue of the worker that handles it, with an RSS table on a NIC and with a BPF
//! program on a packet socket.

use dpdk_sys as sys;

/// The mapping from a frame's flow hash to a worker: the hash modulo `buckets`, modulo `workers`.
///
/// The flow hash is the lower half of the Toeplitz hash of the addresses and ports. Its key has a period of 16 bits, so
/// the hash depends only on the XOR of the input's 16-bit words.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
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
        use libc::{
            BPF_A, BPF_ABS, BPF_ALU, BPF_B, BPF_IMM, BPF_JA, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_K,
            BPF_LD, BPF_LDX, BPF_MEM, BPF_MISC, BPF_MOD, BPF_RET, BPF_RSH, BPF_ST, BPF_TAX,
            BPF_TXA, BPF_W, BPF_X, BPF_XOR,
        };
        let jump = |code: u32, k, jt, jf| libc::sock_filter { code: code as u16, jt, jf, k };
        let op = |code, k| jump(code, k, 0, 0);
        let if_equal = |k, jt, jf| jump(BPF_JMP | BPF_JEQ | BPF_K, k, jt, jf);
        let load = |size, at: i32| op(BPF_LD | size | BPF_ABS, at.cast_unsigned());
        let (tax, txa) = (op(BPF_MISC | BPF_TAX, 0), op(BPF_MISC | BPF_TXA, 0));
        let (xor_x, first_queue) = (op(BPF_ALU | BPF_XOR | BPF_X, 0), op(BPF_RET | BPF_K, 0));

        // Leaves the XOR of the 32-bit words from the source address to the ports in A.
        let flow_words = |ethertype: i32, protocol_at, source_at, ports_at| {
            let other = if self.udp { libc::IPPROTO_UDP } else { libc::IPPROTO_TCP };
            let mut block = vec![
                load(BPF_B, libc::SKF_NET_OFF + protocol_at),
                if_equal(libc::IPPROTO_TCP as u32, 2, 0),
                if_equal(other as u32, 1, 0),
                first_queue,
                load(BPF_W, libc::SKF_NET_OFF + ports_at),
            ];
            for at in (source_at..ports_at).step_by(4) {
                block.extend([tax, load(BPF_W, libc::SKF_NET_OFF + at), xor_x]);
            }
            // The caller appends one more instruction, which is skipped together with the block.
            block.insert(0, if_equal(ethertype as u32, 0, block.len() as u8 + 1));
            block
        };
        let ipv6 = flow_words(libc::ETH_P_IPV6, 6, 8, 40);
        let mut program = vec![load(BPF_W, libc::SKF_AD_OFF + libc::SKF_AD_PROTOCOL)];
        program.extend(flow_words(libc::ETH_P_IP, 9, 12, 20));
        program.push(op(BPF_JMP | BPF_JA, ipv6.len() as u32 + 2));
        program.extend(ipv6);
        program.extend([op(BPF_JMP | BPF_JA, 1), first_queue]);

        // Fold the words to 16 bits. Each set bit then contributes a rotation of the key, which X accumulates.
        program.extend([tax, op(BPF_ALU | BPF_RSH | BPF_K, 16), xor_x, op(BPF_ST, 0)]);
        program.push(op(BPF_LDX | BPF_IMM, 0));
        for bit in 0..16 {
            program.extend([
                op(BPF_LD | BPF_MEM, 0),
                jump(BPF_JMP | BPF_JSET | BPF_K, 0x8000 >> bit, 0, 3),
                txa,
                op(BPF_ALU | BPF_XOR | BPF_K, self.key.rotate_left(bit).into()),
                tax,
            ]);
        }
        let modulo = |divisor: u16| op(BPF_ALU | BPF_MOD | BPF_K, divisor.into());
        program.extend([txa, modulo(self.buckets), modulo(self.workers), op(BPF_RET | BPF_A, 0)]);
        program
    }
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
