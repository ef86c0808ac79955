# A replication link with the segmentation or the rate limit of a physical NIC. This file is sourced by scripts/bench.
# shellcheck shell=bash
#
# By default, a veth passes a GSO segment to its peer in one piece, which hides the cost of the individual frames.

# Makes the kernel segment in software on the sender, and merge through NAPI and GRO on the receiver. UDP segmentation
# is a separate feature, which neither `tso` nor `gso` disables.
enable_link_gro() {
    local node
    for node in a b; do
        in_ns "$node" ethtool -K link0 tso off gso off tx-udp-segmentation off gro on >/dev/null
    done
}

# Prints the receive counters of the backup as JSON. A veth counts the frames that pass through NAPI as `xdp_packets`,
# even without an XDP program. The interface counts frames before GRO, whereas the IP layer counts packets after it.
link_counters() {
    local napi merged
    napi=$(in_ns b ethtool -S link0 | awk '/rx_queue_[0-9]+_xdp_packets:/ { sum += $2 } END { printf "%.0f", sum }')
    merged=$(in_ns b cat /proc/net/snmp | awk '/^Ip: [0-9]/ { print $4 }')
    in_ns b ip -json -stats link show link0 | jq -c --argjson napi "$napi" --argjson merged "$merged" \
        'first | {mtu, frames: .stats64.rx.packets, bytes: .stats64.rx.bytes, $napi, $merged}'
}

# verify_link_gro COMMAND…: runs a measurement, and fails unless the link carried frames of at most its MTU through NAPI.
# It also reports the number of frames per packet after GRO, which is 1 if the kernel cannot merge the link's protocol.
verify_link_gro() {
    local before after counted
    before=$(link_counters)
    "$@"
    after=$(link_counters)
    counted=$(jq -c --argjson before "$before" '{mtu} + (del(.mtu) | with_entries(.value -= $before[.key]))' <<<"$after")
    jq -e '.bytes <= .frames * (.mtu + 14)' <<<"$counted" >/dev/null ||
        die "the link carried frames larger than its MTU: $counted"
    jq -e '.napi > 0.99 * .frames' <<<"$counted" >/dev/null ||
        die "the backup did not receive the link's frames through NAPI: $counted"
    jq -c 'select(.merged > 0) | {name: "relay_gro_merged", value: (.frames / .merged), unit: "frames/packet"}' <<<"$counted"
}

# limit_link RATE: limits both directions. The bucket holds several GSO segments, so that tbf does not split them.
limit_link() {
    local node
    for node in a b; do
        in_ns "$node" tc qdisc replace dev link0 root tbf rate "$1" burst 256kb latency 50ms ||
            die "cannot limit the link to $1; try 'modprobe sch_tbf'"
    done
}

# Prints the sum of the sent and received bytes for each interface of the primary, as JSON.
primary_bytes() { in_ns a ip -json -stats link show | jq -c 'map({(.ifname): (.stats64 | .rx.bytes + .tx.bytes)}) | add'; }

# with_link_share COMMAND…: runs a measurement, and also reports the link's bytes as a percentage of the primary's LAN
# bytes. A relayed byte crosses the LAN interface twice, so replicating every byte yields about 50 %.
with_link_share() {
    local before
    before=$(primary_bytes)
    "$@"
    primary_bytes | jq -c --argjson before "$before" --arg name "${NAME}_link" \
        '{$name, value: (100 * (.link0 - $before.link0) / (.lan0 - $before.lan0)), unit: "%"}'
}
