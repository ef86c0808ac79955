#include "shim.h"

#include <errno.h>
#include <stdio.h>

#define SAME_FIELD(ours, theirs) \
	_Static_assert(offsetof(struct shim_mbuf, ours) == offsetof(struct rte_mbuf, theirs) && \
		RTE_SIZEOF_FIELD(struct shim_mbuf, ours) == RTE_SIZEOF_FIELD(struct rte_mbuf, theirs), \
		"unsupported layout of rte_mbuf." #theirs)

SAME_FIELD(buf_addr, buf_addr);
SAME_FIELD(data_off, data_off);
SAME_FIELD(nb_segs, nb_segs);
SAME_FIELD(ol_flags, ol_flags);
SAME_FIELD(pkt_len, pkt_len);
SAME_FIELD(data_len, data_len);
SAME_FIELD(rss, hash.rss);
SAME_FIELD(buf_len, buf_len);
SAME_FIELD(tx_offload, tx_offload);
_Static_assert(sizeof(struct shim_mbuf) == sizeof(struct rte_mbuf), "unsupported size of rte_mbuf");
_Static_assert(_Alignof(struct shim_mbuf) == _Alignof(struct rte_mbuf), "unsupported alignment of rte_mbuf");

static ssize_t forward_log(void *cookie, const char *text, size_t length)
{
	/* rte_vlog flushes each message on the calling thread, so its level is still available here. */
	int level = rte_log_cur_msg_loglevel();

	((shim_log_sink)cookie)(level < 0 ? RTE_LOG_INFO : (uint32_t)level, text, length);
	return (ssize_t)length;
}

int shim_log_to(shim_log_sink sink)
{
	cookie_io_functions_t functions = { .write = forward_log };
	FILE *stream = fopencookie((void *)sink, "w", functions);

	if (stream == NULL)
		return -errno;
	return rte_openlog_stream(stream);
}

int shim_errno(void)
{
	return rte_errno;
}

int shim_link(uint16_t port, bool *up, uint32_t *speed_mbps)
{
	struct rte_eth_link link = { 0 };
	int result = rte_eth_link_get_nowait(port, &link);

	*up = link.link_status == RTE_ETH_LINK_UP;
	*speed_mbps = link.link_speed == RTE_ETH_SPEED_NUM_UNKNOWN ? 0 : link.link_speed;
	return result;
}

int shim_af_packet_socket(uint16_t port, uint16_t queue)
{
	return *(const int *)rte_eth_fp_ops[port].rxq.data[queue];
}

uint16_t shim_rx_burst(uint16_t port, uint16_t queue, struct rte_mbuf **frames, uint16_t count)
{
	return rte_eth_rx_burst(port, queue, frames, count);
}

uint16_t shim_tx_burst(uint16_t port, uint16_t queue, struct rte_mbuf **frames, uint16_t count)
{
	return rte_eth_tx_burst(port, queue, frames, count);
}

uint16_t shim_tx_prepare(uint16_t port, uint16_t queue, struct rte_mbuf **frames, uint16_t count)
{
	return rte_eth_tx_prepare(port, queue, frames, count);
}

struct rte_mbuf *shim_mbuf_alloc(struct rte_mempool *pool)
{
	return rte_pktmbuf_alloc(pool);
}

int shim_mbuf_alloc_bulk(struct rte_mempool *pool, struct rte_mbuf **frames, unsigned int count)
{
	return rte_pktmbuf_alloc_bulk(pool, frames, count);
}

void shim_mbuf_free(struct rte_mbuf *frame)
{
	rte_pktmbuf_free(frame);
}

int shim_mbuf_linearize(struct rte_mbuf *frame)
{
	return rte_pktmbuf_linearize(frame);
}

bool shim_mbuf_join(const struct rte_mbuf *chain, struct rte_mbuf *whole)
{
	if (chain->pkt_len > rte_pktmbuf_tailroom(whole))
		return false;
	whole->ol_flags = chain->ol_flags & ~(RTE_MBUF_F_INDIRECT | RTE_MBUF_F_EXTERNAL);
	whole->tx_offload = chain->tx_offload;
	whole->hash = chain->hash;
	for (; chain != NULL; chain = chain->next) {
		char *room = rte_pktmbuf_append(whole, chain->data_len);

		if (room == NULL)
			return false;
		memcpy(room, rte_pktmbuf_mtod(chain, const void *), chain->data_len);
	}
	return true;
}

bool shim_mbuf_split(struct rte_mbuf *frame, uint16_t piece, struct rte_mempool *pool)
{
	struct rte_mbuf *first = NULL, **last = &first;
	uint16_t count = 1;

	for (uint32_t at = piece; at < frame->data_len; at += piece, count++) {
		struct rte_mbuf *next = rte_pktmbuf_alloc(pool);

		if (next == NULL) {
			rte_pktmbuf_free(first);
			return false;
		}
		rte_pktmbuf_attach(next, frame);
		next->data_off += at;
		next->pkt_len = next->data_len = RTE_MIN(frame->data_len - at, (uint32_t)piece);
		*last = next;
		last = &next->next;
	}
	frame->next = first;
	frame->nb_segs = count;
	frame->data_len = RTE_MIN(frame->data_len, piece);
	return true;
}

bool shim_thread_is_registered(void)
{
	return rte_lcore_id() != LCORE_ID_ANY;
}

const uint64_t shim_rx_offload_ipv4_cksum = RTE_ETH_RX_OFFLOAD_IPV4_CKSUM;
const uint64_t shim_rx_offload_udp_cksum = RTE_ETH_RX_OFFLOAD_UDP_CKSUM;
const uint64_t shim_rx_offload_tcp_cksum = RTE_ETH_RX_OFFLOAD_TCP_CKSUM;
const uint64_t shim_rx_offload_rss_hash = RTE_ETH_RX_OFFLOAD_RSS_HASH;
const uint64_t shim_rx_offload_vlan_filter = RTE_ETH_RX_OFFLOAD_VLAN_FILTER;
const uint64_t shim_tx_offload_ipv4_cksum = RTE_ETH_TX_OFFLOAD_IPV4_CKSUM;
const uint64_t shim_tx_offload_udp_cksum = RTE_ETH_TX_OFFLOAD_UDP_CKSUM;
const uint64_t shim_tx_offload_tcp_cksum = RTE_ETH_TX_OFFLOAD_TCP_CKSUM;
const uint64_t shim_rx_offload_tcp_lro = RTE_ETH_RX_OFFLOAD_TCP_LRO;
const uint64_t shim_rx_offload_scatter = RTE_ETH_RX_OFFLOAD_SCATTER;
const uint64_t shim_tx_offload_tcp_tso = RTE_ETH_TX_OFFLOAD_TCP_TSO;
const uint64_t shim_tx_offload_multi_segs = RTE_ETH_TX_OFFLOAD_MULTI_SEGS;
const uint32_t shim_dev_intr_rmv = RTE_ETH_DEV_INTR_RMV;
const uint64_t shim_rss_tcp = RTE_ETH_RSS_TCP;
const uint64_t shim_rss_udp = RTE_ETH_RSS_UDP;
