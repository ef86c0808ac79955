# Stages that run the same loads as each other. Their measurements are generated, and are named STAGE_LOAD.
# This file is sourced by scripts/bench.
# shellcheck shell=bash disable=SC2034,SC2153 # The variables are shared with the other parts.

declare -A LOADS=(
    [ping]='64 B ping-pong: median latency'
    [rpc]='64 B RPC, 64 connections'
    [rpc1]='64 B RPC, 1 connection'
    [rpc8]='64 B RPC, 8 connections'
    [rpc512]='64 B RPC, 512 connections'
    [relay]='relayed 64 B RPC, 64 connections'
    [forward]='forwarded 64 B RPC, 64 connections'
    [down]='1 download'
    [up]='1 upload'
    [crr]='connect-request-response-close'
    [ecdsa]='TLS handshakes with ECDSA P-256, 32 connections'
    [idle]='no traffic: CPU usage of the busier node'
)

# family NAME FUNCTION LOADS DESCRIPTION: each measurement calls FUNCTION with its load. STAGE defaults to NAME.
family() {
    local load
    for load in $3; do
        MEASUREMENTS+="$1_$load | ${STAGE:-$1} | $4, ${LOADS[$load]}"$'\n'
        eval "measure_$1_$load() { $2 $load; }"
    done
}

# --- DPDK's drivers for kernel interfaces ---

stage_pmd_relay() { RELAY_DEVICE=net_af_packet serve_from_relay 'a b'; }
stage_pmd_forward() { FORWARD=yes stage_pmd_relay; }
stage_tap_relay() { RELAY_DEVICE=net_tap serve_from_relay 'a b'; }
stage_tap_forward() { FORWARD=yes stage_tap_relay; }
load_lab_pair() { "measure_relay_pair_$1"; }

family pmd_relay load_lab_pair 'idle ping rpc down up crr' 'Holdfast pair over net_af_packet, relay'
family pmd_forward load_lab_pair 'ping rpc down up crr' 'Holdfast pair over net_af_packet, forwarding'
family tap_relay load_lab_pair 'idle ping rpc down up crr' 'Holdfast pair over net_tap, relay'
family tap_forward load_lab_pair 'ping rpc down up crr' 'Holdfast pair over net_tap, forwarding'

# The baselines on the network that net_af_packet needs.
stage_plain_proxies() { LAB_OFFLOADS=off stage_proxies; }
stage_plain_dnat() { LAB_OFFLOADS=off stage_dnat; }
load_nginx() { "measure_stream_$1"; }
load_dnat() { "measure_dnat_$1"; }

family plain_proxies load_nginx 'down up' 'nginx stream without offloads'
family plain_dnat load_dnat 'down up' 'NAT in nftables without offloads'

# --- conntrackd ---

stage_conntrackd() {
    # shellcheck source=scripts/conntrackd.sh
    . "$REPO/scripts/conntrackd.sh"
    "$LAB" up --host --backend
    prepare_client
    receive_on_server_core a
    serve_behind_proxies

    # This is the fastest setting: it replicates two events per connection, instead of every change of state.
    start_conntrackd_pair "$CALM_MS" "ct event set assured,destroy; $(dnat_rules)"
    ip netns pids hf-a | xargs -n 1 taskset -pc "$SERVER_CORE" >/dev/null
    ip netns pids hf-b | xargs -n 1 taskset -pc "$CLIENT_CORE" >/dev/null
}

# A pair that does not replicate would be faster.
load_conntrackd() {
    local before
    before=$(replicated_connections)
    "measure_relay_$1"
    [ "$(replicated_connections)" -gt "$before" ] || die "conntrackd replicated no connection (see $WORK/conntrackd-*.log)"
}
replicated_connections() {
    in_ns b conntrackd -C "$WORK/conntrackd-b.conf" -s |
        awk '/^external inject/ { is_injected = 1 } is_injected && /^connections created/ { print $3 }'
}

family conntrackd load_conntrackd 'ping rpc down up crr' 'nftables with conntrackd and keepalived'

# --- memif ---

stage_single() { stage_memif; }
stage_paired() { stage_memif_pair; }
stage_confirm_each() { MEMIF_COMMIT='confirm_bytes = 1' stage_memif_pair; }
stage_confirm_late() { MEMIF_COMMIT='confirm_bytes = 1048576, confirm_delay_us = 5000' stage_memif_pair; }

# Also reports the primary's CPU time as NAME_busy, because the generator limits the rate.
load_memif() {
    forget_latencies
    via memif
    case $1 in
    rpc) rpc "$VIP:$ECHO" 64 ;;
    rpc*) rpc "$VIP:$ECHO" "${1#rpc}" ;;
    relay) rpc "$VIP:$MEMIF_RELAY" 64 --echo-port "$ECHO" ;;
    forward) rpc "$VIP:$MEMIF_FORWARD" 64 --echo-port "$ECHO" ;;
    crr) crr "$VIP:$ECHO" ;;
    down | up) "$1" "$VIP" ;;
    esac
    if [[ $1 == @(down|up) ]]; then busy_ns_per_kb "$1"; else busy_ns "${NAME}_busy"; fi
}
load_memif_pair() { while_in_sync "$WORK" load_memif "$1"; }

family single load_memif 'rpc rpc1 rpc8 rpc512 relay forward down up crr' 'Holdfast single node over memif'
family paired load_memif_pair 'rpc rpc1 rpc8 rpc512 relay forward down up crr' 'Holdfast pair over memif'
family confirm_each load_memif_pair 'rpc up' 'Holdfast pair over memif, immediate confirmations'
family confirm_late load_memif_pair 'rpc up' 'Holdfast pair over memif, confirmations after 1 MiB or 5 ms'

# --- commit rules ---

# serve_with_rule RULE NODES: the nodes keep their profile's idle strategy, because three of them must share cores.
serve_with_rule() {
    "$LAB" up --commit "$1" --nodes "$2"
    prepare_client
    LAB_DETECTION_MS=$CALM_MS "$LAB" start
}
stage_rule_none() { serve_with_rule none 2; }
stage_rule_early() { serve_with_rule swfr 2; }
stage_rule_all() { serve_with_rule swmu 2; }
stage_rule_all3() { serve_with_rule swmu 3; }
stage_rule_majority() { serve_with_rule quorum 3; }
load_built_in() { while_in_sync "$LAB_DIR" "measure_veth_$1"; }

family rule_none load_built_in 'ping rpc' 'Holdfast pair, commit rule none'
family rule_early load_built_in 'ping rpc' 'Holdfast pair, commit rule early'
family rule_all load_built_in 'ping rpc' 'Holdfast pair, commit rule all'
family rule_all3 load_built_in 'ping rpc' 'three Holdfast nodes, commit rule all'
family rule_majority load_built_in 'ping rpc' 'three Holdfast nodes, commit rule majority'
