/* Input for bindgen: the DPDK headers, and wrappers for their inline functions and macros. */
#ifndef SHIM_H
#define SHIM_H

#include <rte_dev.h>
#include <rte_eal.h>
#include <rte_errno.h>
#include <rte_ethdev.h>
#include <rte_lcore.h>
#include <rte_log.h>
#include <rte_mbuf.h>
#include <rte_mempool.h>
#include <rte_timer.h>
#include <rte_version.h>

/*
 * Replaces struct rte_mbuf in the bindings. DPDK releases nest these fields in different anonymous unions, which Rust
 * code would have to name. shim.c verifies that the layouts match.
 */
struct __rte_cache_aligned shim_mbuf {
	void *buf_addr;
	void *unused1;
	uint16_t data_off;
	uint16_t unused2;
	uint16_t nb_segs;
	uint16_t unused3;
	uint64_t ol_flags;
	uint32_t unused4;
	uint32_t pkt_len;
	uint16_t data_len;
	uint16_t unused5;
	uint32_t rss;
	uint16_t unused6[3];
	uint16_t buf_len;
	void *unused7[2];
	uint64_t tx_offload;
	uint64_t unused8[6];
};

/* Callback for one DPDK log message. The text is not NUL-terminated. */
typedef void (*shim_log_sink)(uint32_t level, const char *text, size_t length);

/* Redirects the DPDK log to the sink for the lifetime of the process. Returns 0 or a negative errno. */
int shim_log_to(shim_log_sink sink);

int shim_errno(void);

/* Creates a bond on the NUMA node of a future member. Returns a negative value on failure. */
int shim_bond_create(const char *name, bool is_lacp, uint16_t member);
int shim_bond_add(uint16_t bond, uint16_t member, bool polls_link);
/* Like shim_link, for a bond or a member. Runs in EAL's interrupt thread, where the bond reads the same registers. */
int shim_bond_link(uint16_t port, bool *up, uint32_t *speed_mbps);
/* Returns whether the bond transmits on the member. */
bool shim_bond_is_active(uint16_t bond, uint16_t member);
/* Makes a started member's LACPDUs request the fast rate. Returns 0 or a negative errno. */
int shim_lacp_hook(uint16_t member);
/* Sets whether a hooked member's LACPDUs report it as out of sync, so that the switch stops using it. */
void shim_lacp_withdraw(uint16_t member, bool withdraws);

/* Reads the link state without waiting. An unknown speed is reported as 0. Returns 0 or a negative errno. */
int shim_link(uint16_t port, bool *up, uint32_t *speed_mbps);

/* Returns the first field of a started port's private queue structure. In net_af_packet, that is the socket. */
int shim_af_packet_socket(uint16_t port, uint16_t queue);

uint16_t shim_rx_burst(uint16_t port, uint16_t queue, struct rte_mbuf **frames, uint16_t count);
uint16_t shim_tx_burst(uint16_t port, uint16_t queue, struct rte_mbuf **frames, uint16_t count);
uint16_t shim_tx_prepare(uint16_t port, uint16_t queue, struct rte_mbuf **frames, uint16_t count);

struct rte_mbuf *shim_mbuf_alloc(struct rte_mempool *pool);
int shim_mbuf_alloc_bulk(struct rte_mempool *pool, struct rte_mbuf **frames, unsigned int count);
void shim_mbuf_free(struct rte_mbuf *frame);
int shim_mbuf_linearize(struct rte_mbuf *frame);
/* Copies a chain and its offload metadata into an empty mbuf. Returns false if the data does not fit. */
bool shim_mbuf_join(const struct rte_mbuf *chain, struct rte_mbuf *whole);
/* Splits a single-segment mbuf into a chain that shares its buffer. Returns false, with no change, if the pool is empty. */
bool shim_mbuf_split(struct rte_mbuf *frame, uint16_t piece, struct rte_mempool *pool);

/* Returns true if the calling thread has an lcore ID, and therefore a mempool cache. */
bool shim_thread_is_registered(void);

/* Values of macros defined with RTE_BIT64 or shifts, which bindgen cannot evaluate. */
extern const uint64_t shim_rx_offload_ipv4_cksum;
extern const uint64_t shim_rx_offload_udp_cksum;
extern const uint64_t shim_rx_offload_tcp_cksum;
extern const uint64_t shim_rx_offload_rss_hash;
extern const uint64_t shim_rx_offload_vlan_filter;
extern const uint64_t shim_tx_offload_ipv4_cksum;
extern const uint64_t shim_tx_offload_udp_cksum;
extern const uint64_t shim_tx_offload_tcp_cksum;
extern const uint64_t shim_rx_offload_tcp_lro;
extern const uint64_t shim_rx_offload_scatter;
extern const uint64_t shim_tx_offload_tcp_tso;
extern const uint64_t shim_tx_offload_multi_segs;
extern const uint32_t shim_dev_intr_rmv;
extern const uint64_t shim_rss_tcp;
extern const uint64_t shim_rss_udp;

#endif
