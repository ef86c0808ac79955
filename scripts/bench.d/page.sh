# The tables of docs/performance.md. Each cell is a comparison named ROW-COLUMN. If comparisons.sh has one of that name,
# its definition applies. This file is sourced by scripts/bench.
# shellcheck shell=bash

# The columns of comparison_rows, followed by the titles of the cell's table, row and column.
PAGE_CELLS=

# page_table TITLE COLUMN…: a column is NAME|SIDE|TITLE. A row's subject or baseline replaces each @ in SIDE.
page_table() { PAGE_TABLE=$1 PAGE_COLUMNS=("${@:2}"); }

# page_row NAME SUBJECT BASELINES TITLE
page_row() {
    local column name side title baseline baselines
    for column in "${PAGE_COLUMNS[@]}"; do
        IFS='|' read -r name side title <<<"$column"
        baselines=()
        for baseline in $3; do baselines+=("${side//@/$baseline}"); done
        PAGE_CELLS+="$1-$name|${side//@/$2}|${baselines[*]}|-|$PAGE_TABLE: $4: $title|$PAGE_TABLE|$4|$title"$'\n'
    done
}

MEMIF_COLUMNS=("rate|@|rate, with the backup on the client's core" 'core|@:@_busy|per core-second of the primary')
PROXY_COLUMNS=(
    'requests|@_rpc|requests' 'connections|@_crr|new connections' 'latency|@_ping|median round trip'
    'p99|@_ping:@_ping_p99|99th percentile' 'download|@_down|download' 'upload|@_up|upload'
)

page_table 'A pair over net_memif, relative to a single node' "${MEMIF_COLUMNS[@]}"
page_row memif-forward paired_forward single_forward 'forwarded requests'
page_row memif-forward-connections through_forward_pair through_forward 'new forwarded connections'
page_row memif-relay paired_relay single_relay 'relayed requests'
page_row memif-echo paired_rpc single_rpc 'requests to the echo service'
page_row memif-connections paired_crr single_crr 'new connections to the echo service'
page_row memif-download paired_down single_down 'download from the stream service'
page_row memif-upload paired_up single_up 'upload to the discard service'

page_table 'A pair over net_memif, relative to testpmd' 'packets|@|rate'
page_row forward forward_packets_pair csum_packets 'forwarded 64 B packets'
page_row many forward_packets_many csum_packets 'the same with 100,000 connections, on a single node'

page_table 'Forwarding, relative to the better of nginx and HAProxy' "${PROXY_COLUMNS[@]}"
page_row net-af-packet-forward pmd_forward 'stream haproxy' 'DPDK net_af_packet'
page_row net-tap-forward tap_forward 'stream haproxy' 'DPDK net_tap'
page_row socket-forward forward_pair 'stream haproxy' 'packet socket'
page_row host-forward host_forward 'stream haproxy' 'host mode'
page_row conntrackd conntrackd 'stream haproxy' 'nftables with conntrackd'

page_table 'Relaying, relative to the better of nginx and HAProxy' "${PROXY_COLUMNS[@]}"
page_row net-af-packet-relay pmd_relay 'stream haproxy' 'DPDK net_af_packet'
page_row net-tap-relay tap_relay 'stream haproxy' 'DPDK net_tap'
page_row socket-relay relay_pair 'stream haproxy' 'packet socket'
page_row host-relay host 'stream haproxy' 'host mode'

page_table 'Bulk without offloads, relative to nginx on the same network' 'download|@_down|download' 'upload|@_up|upload'
page_row no-offloads-nat plain_dnat plain_proxies 'NAT in nftables, without replication'
page_row no-offloads-forward pmd_forward plain_proxies 'DPDK net_af_packet, forwarding'
page_row no-offloads-relay pmd_relay plain_proxies 'DPDK net_af_packet, relaying'

page_table 'Forwarding, relative to nftables with conntrackd' "${PROXY_COLUMNS[@]}"
page_row host-conntrackd host_forward conntrackd 'host mode'

page_table 'TLS, relative to the better of nginx and HAProxy' \
    'handshakes|@_ecdsa|ECDSA handshakes' 'requests|@_rpc|requests to the http service' 'download|@_relay|relayed download'
page_row socket-tls tls_pair 'tls_nginx tls_haproxy' 'packet socket'

page_table 'Routing by TLS server name, relative to the better of nginx and HAProxy' \
    'requests|@_rpc|requests' 'handshakes|@_ecdsa|new connections' 'download|@_down|download'
page_row named-host named_host 'named_nginx named_haproxy' 'host mode'
page_row named-socket named_socket 'named_nginx named_haproxy' 'packet socket'
page_row named-relay named_relay 'named_nginx named_haproxy' 'host mode with forward = false'

page_table 'Batching of the log: a pair over net_memif, relative to a single node' "${MEMIF_COLUMNS[@]}"
page_row batch-1 paired_rpc1 single_rpc1 '1 request at a time'
page_row batch-8 paired_rpc8 single_rpc8 '8 concurrent requests'
page_row batch-64 paired_rpc single_rpc '64 concurrent requests'
page_row batch-512 paired_rpc512 single_rpc512 '512 concurrent requests'

page_table 'Batching of confirmations over net_memif, relative to the default' 'requests|@_rpc|requests' 'upload|@_up|upload'
page_row confirm-each confirm_each paired 'immediately'
page_row confirm-late confirm_late paired 'after 1 MiB or 5 ms'

page_table 'Commit rules over the packet socket, relative to the rule none' \
    'latency|@_ping|median round trip' 'requests|@_rpc|requests to the echo service'
page_row commit-early rule_early rule_none 'early, two nodes'
page_row commit-all rule_all rule_none 'all, two nodes'
page_row commit-all-3 rule_all3 rule_none 'all, three nodes'
page_row commit-majority rule_majority rule_none 'majority, three nodes'

page_table 'An idle node' 'idle-cpu|@|share of one core'
page_row net-af-packet pmd_relay_idle - 'DPDK net_af_packet'
page_row net-tap tap_relay_idle - 'DPDK net_tap'
page_row socket relay_pair_idle - 'packet socket'
page_row host host_idle - 'host mode'

page_comparison_names() { printf %s "$PAGE_CELLS" | cut -d'|' -f1; }

# Prints the comparisons that are in no other set.
page_only_comparisons() {
    awk -F' *[|]' 'NF == 5 { defined[$1] } NF > 5 && !($1 in defined)' \
        <<<"$MAIN_COMPARISONS$HOST_COMPARISONS$EXTRA_COMPARISONS$PAGE_CELLS" | cut -d'|' -f1-5
}

# Prints the name, table, row and column of each comparison in the order of the page, with tabs between them.
page_layout() { printf %s "$PAGE_CELLS" | cut -d'|' -f1,6- | tr '|' '\t'; }
