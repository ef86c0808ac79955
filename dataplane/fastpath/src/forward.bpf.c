// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// The kernel's fast path: two tc programs that take the packets of established connections past the host's routing
// and firewall. Every function that returns false leaves the packet to the normal path.
//
// The structures of the table match dataplane/worker/src/flow_cache. Nothing here is newer than Linux 5.14.

#include <stdbool.h>
#include <stddef.h>

#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/pkt_cls.h>
#include <linux/tcp.h>

#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

#if __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "the table is little-endian"
#endif

#define AF_INET 2
#define AF_INET6 10
#define VLAN_ID_MASK 0x0fff
#define FLOW_WORDS 9
#define BUCKET_ENTRIES 16

// Unlike TC_ACT_OK, this lets the filters of other programs run too.
#define NORMAL_PATH TC_ACT_UNSPEC
// On the normal path, a forwarded packet is routed by the host, by the node, and by the host again.
#define FORWARDING_HOPS 3
// The largest TCP window (RFC 7323 2.3), and the most bytes that are forwarded without the tracker counting them.
#define MAX_AHEAD (1U << 30)
#define LIVE 1
#define USER 2

// The marks of a mirrored record. UNREAD and CLOSING are shifted by the side.
#define UNREAD 0x01ULL
#define CLOSING 0x14ULL
#define MIRRORED 0x40ULL
// Any record may have this mark, and then has offsets.
#define LATE_BOUND 0x80ULL
#define OFFSETS_PER_BLOCK 4
// No PROXY header is longer than this.
#define HEADER_SPACE 256
#define QUADRANTS 0xc0000000c0000000ULL

// The words of a TCP header, and the first word of each option as Linux, BSD and Windows align it.
#define TCP_WORDS 5
#define MAX_TCP_WORDS 15
#define TIMESTAMPS_WORDS 3
#define ALIGNED_TIMESTAMPS 0x0101080a
#define ALIGNED_SACK 0x01010500

#define READ_ONCE(field) (*(volatile typeof(field) *)&(field))

// A flow as it appears in a packet. IPv4 addresses are mapped to IPv6.
union flow {
    struct {
        __be32 source[4], destination[4];
        __be16 source_port, destination_port;
    };
    __u32 words[FLOW_WORDS];
};

union progress {
    struct {
        __u32 acked, sent;
    };
    __u64 word;
};

struct control {
    __u64 lease_ns, records, buckets, keys[FLOW_WORDS];
};

struct record {
    __u64 state;
    union progress progress[2];
    __u32 counted[2];
    __u64 packets, bytes;
    // The flows of the packets from the client and from the backend.
    union flow flows[2];
    // The upper half is the sequence number of the client's first byte.
    __u64 marks;
};

// dataplane/engine/src/wire/offsets.rs describes the fields. Each array has the client's value first.
struct offsets {
    __u32 seq[2], clock[2], last_clock[2], handshake_ms;
    __u8 sender_scale[2], receiver_scale[2];
};

// The translated TCP header of a late-bound connection's packet.
struct header {
    __be32 words[MAX_TCP_WORDS];
    // The value to add to the checksum.
    __u64 difference;
};

// The sequence and acknowledgment numbers of a packet, as the client's side has them.
struct numbers {
    __u32 seq, ack;
};

struct packet {
    union {
        struct iphdr ipv4;
        struct ipv6hdr ipv6;
    };
    struct tcphdr tcp;
    union flow flow;
    __u32 ip_len, payload_len;
    // The length of the longest IP packet on the wire, after any segmentation.
    __u32 wire_len;
    __u8 hop_limit;
    bool is_ipv4;
};

// This form of a map definition needs no BTF.
struct map {
    __u32 type, key_size, value_size, max_entries, flags;
};

// The loader sets the sizes of the first three maps.
struct map table SEC("maps") = {BPF_MAP_TYPE_ARRAY, 4, BUCKET_ENTRIES * 8, 1, BPF_F_MMAPABLE};
// The hashes of the flows to which the node has sent packets. A collision only causes a detour through the firewall.
struct map admitted SEC("maps") = {BPF_MAP_TYPE_ARRAY, 4, 8, 1, 0};
// The node's addresses. The value is 1 for a VIP, and 0 for the source of health checks.
struct map addresses SEC("maps") = {BPF_MAP_TYPE_HASH, 16, 1, 1, 0};
// The interfaces on which the VIPs' traffic is exempt from connection tracking, and thus from the host's NAT. Each has
// the MTU of its default route, because bpf_fib_lookup ignores the MTU of an IPv4 route unless it is locked.
struct map uplinks SEC("maps") = {BPF_MAP_TYPE_HASH, 4, 4, 64, 0};

// The host's end of the node's device.
const volatile __u32 device_index = 0;
const volatile __u32 device_mtu = 0;
const volatile __u32 device_max_frame = 0;
const volatile __u8 device_mac[ETH_ALEN] = {};
// The source MAC address of the packets that the node passes on after a switchover.
const volatile __u64 late_tag = 0;
// The source MAC address of the node's probes for connections that the host should route itself.
const volatile __u64 unmatched_tag = 0;
const volatile __u32 admitted_len = 0;
// The sequence and acknowledgment numbers of the node's path probes, or 0 if it sends none.
const volatile __u64 probe_tag = 0;

static __always_inline __u16 ipv4_checksum(const struct iphdr *ip)
{
    const __u16 *words = (const __u16 *)ip;
    __u32 sum = 0;

#pragma unroll
    for (unsigned i = 0; i < sizeof(*ip) / 2; i++)
        sum += words[i];
    sum = (sum & 0xffff) + (sum >> 16);
    return ~(sum + (sum >> 16));
}

// Returns the length of a TCP packet without IP options or fragmentation, or 0 for any other packet.
static __always_inline __u32 parse_ipv4(struct __sk_buff *skb, struct packet *packet)
{
    struct iphdr *ip = &packet->ipv4;

    if (bpf_skb_load_bytes(skb, ETH_HLEN, ip, sizeof(*ip)) || ip->protocol != IPPROTO_TCP)
        return 0;
    if (ip->version != 4 || ip->ihl != 5 || ip->frag_off & bpf_htons(0x3fff) || ipv4_checksum(ip))
        return 0;
    packet->flow.source[2] = packet->flow.destination[2] = bpf_htonl(0xffff);
    packet->flow.source[3] = ip->saddr;
    packet->flow.destination[3] = ip->daddr;
    packet->hop_limit = ip->ttl;
    return bpf_ntohs(ip->tot_len);
}

// Returns the length of a TCP packet without extension headers, or 0 for any other packet.
static __always_inline __u32 parse_ipv6(struct __sk_buff *skb, struct packet *packet)
{
    struct ipv6hdr *ip = &packet->ipv6;
    const __be32 *destination = packet->flow.destination;

    if (bpf_skb_load_bytes(skb, ETH_HLEN, ip, sizeof(*ip)) || ip->nexthdr != IPPROTO_TCP || ip->version != 6)
        return 0;
    __builtin_memcpy(packet->flow.source, &ip->saddr, sizeof(ip->saddr));
    __builtin_memcpy(packet->flow.destination, &ip->daddr, sizeof(ip->daddr));
    // An IPv4-mapped address would match the flow of an IPv4 connection.
    if (!destination[0] && !destination[1] && destination[2] == bpf_htonl(0xffff))
        return 0;
    packet->hop_limit = ip->hop_limit;
    return sizeof(*ip) + bpf_ntohs(ip->payload_len);
}

static __always_inline bool parse(struct __sk_buff *skb, struct packet *packet)
{
    // A switch floods frames for other hosts, and a tagged frame belongs to another interface. The exception is
    // VLAN 0, which only carries a priority.
    if (skb->pkt_type != PACKET_HOST || (skb->vlan_present && skb->vlan_tci & VLAN_ID_MASK))
        return false;
    packet->is_ipv4 = skb->protocol == bpf_htons(ETH_P_IP);
    if (!packet->is_ipv4 && skb->protocol != bpf_htons(ETH_P_IPV6))
        return false;
    packet->ip_len = packet->is_ipv4 ? sizeof(struct iphdr) : sizeof(struct ipv6hdr);

    __u32 len = packet->is_ipv4 ? parse_ipv4(skb, packet) : parse_ipv6(skb, packet);
    if (!len || bpf_skb_load_bytes(skb, ETH_HLEN + packet->ip_len, &packet->tcp, sizeof(packet->tcp)))
        return false;

    __u32 headers_len = packet->ip_len + packet->tcp.doff * 4;
    if (packet->tcp.doff < 5 || len < headers_len || ETH_HLEN + len > skb->len)
        return false;
    packet->payload_len = len - headers_len;
    packet->wire_len = skb->gso_size && skb->gso_size < packet->payload_len ? headers_len + skb->gso_size : len;
    packet->flow.source_port = packet->tcp.source;
    packet->flow.destination_port = packet->tcp.dest;
    return true;
}

static __always_inline void *block(__u32 index)
{
    return bpf_map_lookup_elem(&table, &index);
}

// Returns the table's first block while the node's lease lasts.
static __always_inline const struct control *lease(void)
{
    const struct control *control = block(0);

    return control && bpf_ktime_get_ns() < READ_ONCE(control->lease_ns) ? control : NULL;
}

static __always_inline __u64 hash_of(const struct control *control, const union flow *flow)
{
    __u64 hash = 0;

#pragma unroll
    for (int i = 0; i < FLOW_WORDS; i++)
        hash += control->keys[i] * flow->words[i];
    return hash;
}

// Maps a hash to one of `count` indices.
static __always_inline __u32 reduce(__u64 hash, __u64 count)
{
    return (hash >> 32) * count >> 32;
}

static __always_inline __u64 *admission_of(__u64 hash)
{
    __u32 index = reduce(hash, admitted_len);

    return bpf_map_lookup_elem(&admitted, &index);
}

static __always_inline void reverse(const union flow *flow, union flow *reversed)
{
    __builtin_memcpy(reversed->source, flow->destination, sizeof(flow->source));
    __builtin_memcpy(reversed->destination, flow->source, sizeof(flow->source));
    reversed->source_port = flow->destination_port;
    reversed->destination_port = flow->source_port;
}

// Routes a packet with the given flow as if the node had sent it. The lookup fails for a local destination, for an
// unresolved neighbor, and for a packet that exceeds the MTU, so the normal path sends any ARP request or ICMP error.
// A mirrored connection must resolve its neighbors here, because its normal path may lead through another host.
static __always_inline bool route(struct __sk_buff *skb, const struct packet *packet, const union flow *flow,
                                  struct bpf_fib_lookup *next, bool resolves)
{
    next->l4_protocol = IPPROTO_TCP;
    next->sport = flow->source_port;
    next->dport = flow->destination_port;
    next->tot_len = packet->wire_len;
    next->ifindex = device_index;
    if (packet->is_ipv4) {
        next->family = AF_INET;
        next->tos = packet->ipv4.tos;
        next->ipv4_src = flow->source[3];
        next->ipv4_dst = flow->destination[3];
    } else {
        next->family = AF_INET6;
        next->flowinfo = *(const __be32 *)&packet->ipv6 & bpf_htonl(0x0fffffff);
        __builtin_memcpy(next->ipv6_src, flow->source, sizeof(flow->source));
        __builtin_memcpy(next->ipv6_dst, flow->destination, sizeof(flow->source));
    }
    if (packet->wire_len > device_mtu)
        return false;

    long result = bpf_fib_lookup(skb, next, sizeof(*next), 0);

    if (result != BPF_FIB_LKUP_RET_SUCCESS && !(resolves && result == BPF_FIB_LKUP_RET_NO_NEIGH))
        return false;

    const __u32 *mtu = bpf_map_lookup_elem(&uplinks, &next->ifindex);

    return mtu && packet->wire_len <= *mtu;
}

// Sends through the neighbor subsystem rather than to the MAC address that was found, so that stale entries are probed.
static __always_inline int send(const struct bpf_fib_lookup *next)
{
    struct bpf_redir_neigh neighbor = {.nh_family = next->family};

    __builtin_memcpy(neighbor.ipv6_nh, next->ipv6_dst, sizeof(neighbor.ipv6_nh));
    return bpf_redirect_neigh(next->ifindex, &neighbor, sizeof(neighbor), 0);
}

// Writes the IP header with the addresses of `flow` and a reduced hop limit. Returns 0 on success.
static __always_inline long write_ip(struct __sk_buff *skb, struct packet *packet, const union flow *flow, __u8 hops)
{
    // Routing would remove a priority tag too.
    if (skb->vlan_present && bpf_skb_vlan_pop(skb))
        return -1;

    if (packet->is_ipv4) {
        struct iphdr *ip = &packet->ipv4;

        ip->saddr = flow->source[3];
        ip->daddr = flow->destination[3];
        ip->ttl -= hops;
        ip->check = 0;
        ip->check = ipv4_checksum(ip);
        return bpf_skb_store_bytes(skb, ETH_HLEN, ip, sizeof(*ip), 0);
    }

    struct ipv6hdr *ip = &packet->ipv6;

    __builtin_memcpy(&ip->saddr, flow->source, sizeof(ip->saddr));
    __builtin_memcpy(&ip->daddr, flow->destination, sizeof(ip->daddr));
    ip->hop_limit -= hops;
    return bpf_skb_store_bytes(skb, ETH_HLEN, ip, sizeof(*ip), BPF_F_RECOMPUTE_CSUM);
}

// Returns the length of a packet's TCP header with bounds that the verifier knows, or 0.
static __always_inline __u64 header_len(const struct packet *packet)
{
    __u64 len = packet->tcp.doff * 4;

    // The barriers keep the compiler from merging both comparisons into one on a copy, from which older verifiers learn
    // no lower bound.
    asm volatile("" : "+r"(len));
    if (len < 4 * TCP_WORDS)
        return 0;
    asm volatile("" : "+r"(len));
    return len <= 4 * MAX_TCP_WORDS ? len : 0;
}

static __always_inline void replace(struct header *header, const int at, __u32 value)
{
    __be32 word = bpf_htonl(value);

    header->difference += (__u64)~header->words[at] + word;
    header->words[at] = word;
}

static __always_inline void add(struct header *header, const int at, __u32 offset)
{
    replace(header, at, bpf_ntohl(header->words[at]) + offset);
}

// Translates the options from word `first` on, if they are nothing or a SACK option.
static __always_inline bool shift_sack(struct header *header, const int first, __u32 words, __u32 offset)
{
    __u32 edges = words - first - 1;

    if (words == first)
        return true;
    if (edges % 2 || header->words[first] != bpf_htonl(ALIGNED_SACK | (2 + 4 * edges)))
        return false;
#pragma unroll
    for (int at = first + 1; at < MAX_TCP_WORDS; at++)
        if (at < words)
            add(header, at, offset);
    return true;
}

// Computes the header that the other side expects from `side`. The node translates unusual options itself.
static __always_inline bool shift(struct __sk_buff *skb, const struct packet *packet, const struct offsets *offsets,
                                  const int side, struct header *header)
{
    __u64 len = header_len(packet);

    *header = (struct header){};
    if (!len || bpf_skb_load_bytes(skb, ETH_HLEN + packet->ip_len, header->words, len))
        return false;

    __u32 control = bpf_ntohl(header->words[3]);
    __u32 window = (control & 0xffff) << (offsets->sender_scale[side] & 15) >> (offsets->receiver_scale[side] & 15);

    add(header, 1, offsets->seq[side]);
    add(header, 2, -offsets->seq[!side]);
    replace(header, 3, (control & 0xffff0000) | (window < 0xffff ? window : 0xffff));
    if (len < 4 * (TCP_WORDS + TIMESTAMPS_WORDS) || header->words[TCP_WORDS] != bpf_htonl(ALIGNED_TIMESTAMPS))
        return shift_sack(header, TCP_WORDS, len / 4, -offsets->seq[!side]);

    __u32 echo = bpf_ntohl(header->words[TCP_WORDS + 2]) - offsets->clock[!side], last = offsets->last_clock[!side];

    add(header, TCP_WORDS + 1, offsets->clock[side]);
    replace(header, TCP_WORDS + 2, last - echo <= offsets->handshake_ms ? last : echo);
    return shift_sack(header, TCP_WORDS + TIMESTAMPS_WORDS, len / 4, -offsets->seq[!side]);
}

// Writes a translated header, and updates its checksum. Returns 0 on success.
static __always_inline long write_header(struct __sk_buff *skb, const struct packet *packet, const struct header *header)
{
    __u32 tcp = ETH_HLEN + packet->ip_len;
    __u64 len = header_len(packet), sum = (header->difference & 0xffffffff) + (header->difference >> 32);

    return !len || bpf_skb_store_bytes(skb, tcp, header->words, len, 0) ||
           bpf_l4_csum_replace(skb, tcp + offsetof(struct tcphdr, check), 0, (__u32)(sum + (sum >> 32)), 0);
}

// Replaces a packet's flow. The TCP checksum is updated incrementally, so a corrupted packet stays corrupted.
static __always_inline long translate(struct __sk_buff *skb, struct packet *packet, union flow *flow)
{
    const int ports = FLOW_WORDS - 1;
    __u32 tcp = ETH_HLEN + packet->ip_len, checksum = tcp + offsetof(struct tcphdr, check);
    __u32 difference = bpf_csum_diff(packet->flow.words, 4 * ports, flow->words, 4 * ports, 0);

    return write_ip(skb, packet, flow, FORWARDING_HOPS) ||
           bpf_l4_csum_replace(skb, checksum, 0, difference, BPF_F_PSEUDO_HDR) ||
           bpf_l4_csum_replace(skb, checksum, packet->flow.words[ports], flow->words[ports], 4) ||
           bpf_skb_store_bytes(skb, tcp, &flow->words[ports], 4, BPF_F_INVALIDATE_HASH);
}

// Returns twice the block of a flow's record, plus the side that sends it, or 0 if the index has no such tag.
static __always_inline __u32 look_up(const struct control *control, __u64 hash)
{
    const __u64 *bucket = block(1 + control->records + reduce(hash, control->buckets));

    for (int i = 0; bucket && i < BUCKET_ENTRIES; i++) {
        __u64 entry = READ_ONCE(bucket[i]);

        if (entry && entry >> 32 == (__u32)(hash >> 16))
            return entry;
    }
    return 0;
}

// Records a segment's numbers if it continues the stream. The tracker must see any other segment: it may be a probe,
// overlap the PROXY header, or acknowledge data that took the normal path.
static __always_inline bool advance(struct record *record, const int side, const struct packet *packet,
                                    struct numbers numbers)
{
    union progress sender = {.word = READ_ONCE(record->progress[side].word)};
    union progress receiver = {.word = READ_ONCE(record->progress[!side].word)};
    __u32 seq = numbers.seq, ack = numbers.ack, end = seq + packet->payload_len;

    if (seq - receiver.acked >= MAX_AHEAD || ack - sender.acked > receiver.sent - sender.acked ||
        ack - READ_ONCE(record->counted[side]) >= MAX_AHEAD)
        return false;

    union progress advanced = {.acked = ack, .sent = (__s32)(end - sender.sent) > 0 ? end : sender.sent};

    return advanced.word == sender.word ||
           __sync_val_compare_and_swap(&record->progress[side].word, sender.word, advanced.word) == sender.word;
}

// Replaces `advance` in routed mode, where a node sees only some packets and cannot validate their numbers. It leaves
// the latest ones for the tracker, which must itself see a close, a forged PROXY header, and one packet in each GiB.
static __always_inline bool sample(struct record *record, const int side, const struct packet *packet,
                                   struct numbers numbers)
{
    __u32 seq = numbers.seq, first_byte = READ_ONCE(record->marks) >> 32;
    union progress latest = {.acked = numbers.ack, .sent = seq + packet->payload_len};

    if (packet->tcp.fin)
        __sync_fetch_and_or(&record->marks, CLOSING << side);
    if (packet->tcp.fin || READ_ONCE(record->marks) & CLOSING << side ||
        (!side && packet->payload_len && first_byte - 1 - seq < HEADER_SPACE))
        return false;

    // A backend that has neither sent nor acknowledged data may hold only a SYN cookie, which the client's reply to a
    // probe would fail.
    union progress silent = {.acked = first_byte, .sent = latest.acked};

    if (!side && !packet->payload_len && seq != first_byte && READ_ONCE(record->progress[1].word) == silent.word)
        return false;

    __u64 previous = __sync_lock_test_and_set(&record->progress[side].word, latest.word);
    __sync_fetch_and_or(&record->marks, UNREAD << side);
    return !((previous ^ latest.word) & QUADRANTS);
}

// Returns the offsets of the record in block `index`.
static __always_inline const struct offsets *offsets_of(const struct control *control, __u32 index)
{
    const struct offsets *all = block(1 + control->records + control->buckets + (index - 1) / OFFSETS_PER_BLOCK);

    return all ? &all[(index - 1) % OFFSETS_PER_BLOCK] : NULL;
}

// Decides whether to forward a packet from one side of a record, and finds its new flow and its route. With
// `offsets`, it also finds the new header.
static __always_inline bool accept(struct __sk_buff *skb, const struct packet *packet, struct record *record,
                                   const struct offsets *offsets, const int side, union flow *flow,
                                   struct header *header, struct bpf_fib_lookup *next)
{
    struct numbers numbers = {bpf_ntohl(packet->tcp.seq), bpf_ntohl(packet->tcp.ack_seq)};
    __u32 difference = 0;

#pragma unroll
    for (int i = 0; i < FLOW_WORDS; i++)
        difference |= record->flows[side].words[i] ^ packet->flow.words[i];
    reverse(&record->flows[!side], flow);
    bool is_mirrored = record->marks & MIRRORED;
    if (difference || (packet->tcp.fin && !is_mirrored) || !route(skb, packet, flow, next, is_mirrored))
        return false;
    if (offsets && !shift(skb, packet, offsets, side, header))
        return false;
    if (offsets && side)
        numbers = (struct numbers){bpf_ntohl(header->words[1]), bpf_ntohl(header->words[2])};
    if (is_mirrored ? !sample(record, side, packet, numbers) : !advance(record, side, packet, numbers))
        return false;
    __sync_fetch_and_add(&record->packets, 1);
    __sync_fetch_and_add(&record->bytes, skb->len);
    return true;
}

// Forwards a packet of an offloaded connection.
static __always_inline int forward(struct __sk_buff *skb, struct packet *packet, const struct control *control,
                                   __u32 position)
{
    struct record *record = block(position / 2);
    const struct offsets *offsets = NULL;
    struct bpf_fib_lookup next = {};
    struct header header;
    union flow flow = {};
    bool is_accepted = false;

    if (!record || !packet->tcp.ack || packet->tcp.rst || packet->hop_limit <= FORWARDING_HOPS)
        return NORMAL_PATH;
    if (__sync_fetch_and_add(&record->state, USER) & LIVE) {
        if (READ_ONCE(record->marks) & LATE_BOUND)
            offsets = offsets_of(control, position / 2);
        is_accepted = position % 2 ? accept(skb, packet, record, offsets, 1, &flow, &header, &next)
                                   : accept(skb, packet, record, offsets, 0, &flow, &header, &next);
    }
    // Only an atomic instruction whose result is used is a memory barrier.
    __u64 state = __sync_fetch_and_add(&record->state, -USER);

    if (!is_accepted || !(state & LIVE))
        return NORMAL_PATH;
    if (offsets && write_header(skb, packet, &header))
        return TC_ACT_SHOT;
    return translate(skb, packet, &flow) ? TC_ACT_SHOT : send(&next);
}

// Passes a packet directly to the node, if the firewall has admitted its connection.
static __always_inline int deliver(struct __sk_buff *skb, struct packet *packet, __u64 hash)
{
    const __u64 *admission = admission_of(hash);
    __u8 macs[2 * ETH_ALEN];

    if (!admission || *admission != hash || packet->hop_limit <= 1 || packet->wire_len > device_mtu ||
        skb->len > device_max_frame)
        return NORMAL_PATH;
#pragma unroll
    for (unsigned i = 0; i < sizeof(macs); i++)
        macs[i] = device_mac[i % ETH_ALEN];
    if (write_ip(skb, packet, &packet->flow, 1) || bpf_skb_store_bytes(skb, 0, macs, sizeof(macs), 0))
        return TC_ACT_SHOT;
    return bpf_redirect_peer(device_index, 0);
}

// A path probe can have the addresses and ports of a real connection. It must still go through the firewall, which it
// tests, and whose last rule drops it.
static __always_inline bool is_probe(const struct packet *packet)
{
    __u64 numbers = (__u64)bpf_ntohl(packet->tcp.seq) << 32 | bpf_ntohl(packet->tcp.ack_seq);

    return probe_tag && numbers == probe_tag;
}

// A container may reuse the addresses and ports of its earlier transparent connection to reach the backend itself.
// So a backend's SYN-ACK ends the admission, which the node's next packet renews if the connection is its own.
static __always_inline void revoke_transparent(const struct packet *packet, __u64 hash)
{
    __u64 *admission = admission_of(hash);

    if (admission && *admission == hash && !bpf_map_lookup_elem(&addresses, packet->flow.destination))
        *admission = 0;
}

// Returns whether a packet of the node comes from a VIP, or from the client of a transparent connection. Health
// checks and probes need the host's NAT, and direct and late packets need another next hop than their destination's.
static __always_inline bool is_plainly_routed(struct __sk_buff *skb, const struct packet *packet)
{
    const __u8 *is_vip = bpf_map_lookup_elem(&addresses, packet->flow.source);
    __u64 tag = 0;

    if (is_vip)
        return *is_vip;
    return !bpf_map_lookup_elem(&addresses, packet->flow.destination) &&
           !bpf_skb_load_bytes(skb, ETH_ALEN, &tag, ETH_ALEN) && tag != late_tag && tag != unmatched_tag;
}

// Runs for the packets that an uplink receives.
SEC("classifier")
int from_lan(struct __sk_buff *skb)
{
    struct packet packet = {};
    const struct control *control;

    if (!parse(skb, &packet) || (packet.tcp.syn && !packet.tcp.ack) || is_probe(&packet) || !(control = lease()))
        return NORMAL_PATH;

    __u64 hash = hash_of(control, &packet.flow);

    if (packet.tcp.syn) {
        revoke_transparent(&packet, hash);
        return NORMAL_PATH;
    }

    __u32 position = look_up(control, hash);
    int action = position ? forward(skb, &packet, control, position) : NORMAL_PATH;

    return action == NORMAL_PATH ? deliver(skb, &packet, hash) : action;
}

// Runs for the packets that the node sends. To a connection that it does not have, the node sends at most a RST.
SEC("classifier")
int from_node(struct __sk_buff *skb)
{
    struct packet packet = {};
    struct bpf_fib_lookup next = {};
    union flow reply;
    const struct control *control;

    if (!parse(skb, &packet) || !is_plainly_routed(skb, &packet) || !(control = lease()))
        return NORMAL_PATH;
    reverse(&packet.flow, &reply);

    __u64 hash = hash_of(control, &reply), *admission = admission_of(hash);

    if (admission && packet.tcp.rst == (*admission == hash))
        *admission = packet.tcp.rst ? 0 : hash;
    if (packet.tcp.syn || packet.tcp.rst || packet.hop_limit <= 1 || !route(skb, &packet, &packet.flow, &next, false))
        return NORMAL_PATH;
    return write_ip(skb, &packet, &packet.flow, 1) ? TC_ACT_SHOT : send(&next);
}

// Stores the kernel's time in the lease field. In a time namespace, a process has a different clock.
SEC("classifier")
int read_clock(struct __sk_buff *skb __attribute__((unused)))
{
    struct control *control = block(0);

    if (control)
        control->lease_ns = bpf_ktime_get_ns();
    return NORMAL_PATH;
}

// The kernel offers bpf_fib_lookup only to programs whose license is compatible with the GPL.
char LICENSE[] SEC("license") = "GPL and additional rights";
