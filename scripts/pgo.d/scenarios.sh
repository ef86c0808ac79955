# The loads that train and verify the optimized build. The compiler optimizes code that never ran for size, so every mode
# of the packet path needs a scenario. Sourced by `exercise`.
# shellcheck shell=bash disable=SC2034,SC2153 # The variables are shared with the parts of scripts/bench.

SCENARIOS=(memif memif_other socket flood net_af_packet net_tap host routed lvs lvs_host workers standby tls routes)

scenario_memif() {
    local load SECONDS_EACH=1
    stage_memif_pair
    for load in rpc relay forward down up crr; do NAME=$load print_named load_memif_pair "$load"; done
    NAME=packets print_named measure_forward_packets_pair
    need_equal_states "$WORK"
}

print_named() { "$@" | jq -c --arg name "$NAME" '{$name} + .'; }

scenario_memif_other() {
    stage_memif_pair6
    run_measurements "$WORK" memif_{rpc6,down6,up6,http,rpc_1000} through_forward
    need_equal_states "$WORK"

    finish node-b 10
    measure_memif_rpc6
    measure_through_relay
}

scenario_socket() {
    start_pair
    fail_over_and_back
    load_pools "$VIP" "[$VIP6]"

    "$LAB" loss lan 1
    "$LAB" loss link 1
    # Unlike holdfast-perf, the probe waits long enough for repeated retransmissions.
    local port
    for port in 1007 2007; do
        while_in_sync "$LAB_DIR" in_ns client "$PROBE" upload-echo --target "$VIP:$port" -n 8 --bytes 2000000
    done
    need_equal_states "$LAB_DIR"
}

scenario_flood() {
    start_pair --ingress flood
    fail_over_and_back
    load_pools "$VIP"
}

scenario_net_af_packet() {
    start_pair --vdev net_af_packet
    load_pools "$VIP"
}

scenario_net_tap() {
    start_pair --vdev net_tap --vlan 100
    run_measurements "$LAB_DIR" veth_{rpc,down,up}
    need_equal_states "$LAB_DIR"
}

scenario_host() {
    start_pair --host
    fail_over_and_back
    load_pools "$VIP" "[$VIP6]"
}

scenario_routed() {
    start_pair --routed
    load_pools 10.81.0.100
}

# scenario_lvs LAB-OPTION…: all pools are transparent and sticky.
scenario_lvs() {
    # A transparent pool takes clients of only one IP version.
    local -x LAB_EDIT="/^port = [12]0..$/a vip = '$VIP'
        /^port = [34]0..$/a vip = '$VIP6'
        /^forward =/a transparent = true\nsticky_s = 60"
    start_pair "$@"
    in_ns backend ip route add 10.77.0.10 via "$VIP"
    in_ns backend ip route add fd77::10 via "$VIP6"

    fail_over_and_back
    load_pools "$VIP" "[$VIP6]"
}

scenario_lvs_host() { scenario_lvs --host; }

scenario_workers() {
    LAB_CORES=0,1 start_pair --groups 2 --group-by hash
    load_pools "$VIP"
}

scenario_standby() {
    stage_standby_pair
    run_measurements "$LAB_DIR" relay_{rpc,down,up,crr}
    need_equal_states "$LAB_DIR"
}

scenario_tls() {
    LAB_EDIT="/^name = 'files'/a replay = true\ncheck = 'http'\ncheck_path = '/small'\ncheck_every_ms = 100" stage_tls_pair
    until_true 10 "the backend to be up" tls_load requests "$VIP:$TLS_RELAY" /small 64

    local load
    for load in ecdsa rpc down relay; do "measure_tls_pair_$load"; done
    need_equal_states "$LAB_DIR"
}

scenario_routes() {
    stage_named_socket

    local load
    for load in ecdsa rpc down; do "measure_named_socket_$load"; done
    need_equal_states "$LAB_DIR"
}

# start_pair LAB-OPTION…: the ports 10xx are relayed, and 20xx are forwarded. 30xx and 40xx do the same to IPv6 backends.
start_pair() {
    "$LAB" up --backend "$@"
    spawn echo-server ip netns exec hf-backend "$ECHO_SERVER" --listen ::
    LAB_DETECTION_MS=$CALM_MS LAB_EXTRA=$(
        pools_at 10
        FORWARD=yes pools_at 20
        BACKEND_ADDRESS='[fd77::20]' pools_at 30
        BACKEND_ADDRESS='[fd77::20]' FORWARD=yes pools_at 40
    ) && export LAB_DETECTION_MS LAB_EXTRA
    "$LAB" start
}

pools_at() {
    local RELAYED=("${1}07:7" "${1}09:9" "${1}19:19")
    relay_config | sed "s/\"port-/\"port-$1-/"
}

# load_pools ADDRESS…
load_pools() {
    local address prefix prefixes
    for address in "$@"; do
        if [[ $address == *:* ]]; then prefixes=(30 40); else prefixes=(10 20); fi
        for prefix in "${prefixes[@]}"; do while_in_sync "$LAB_DIR" load_ports "$address:$prefix"; done
    done
    need_equal_states "$LAB_DIR"
}

load_ports() {
    via kernel
    perf rpc "${1}07" -n 64 --duration "$SECONDS_EACH"
    perf bulk "${1}19" --down --duration "$SECONDS_EACH"
    perf bulk "${1}09" --up --duration "$SECONDS_EACH"
    perf crr "${1}07" -n 16 --duration "$SECONDS_EACH"
}

# run_measurements SOCKET-DIRECTORY NAME…
run_measurements() {
    local name
    for name in "${@:2}"; do while_in_sync "$1" "measure_$name"; done
}

# Runs a takeover, a state transfer and a switchover under clients that verify every byte. Call it before other loads,
# because the profile of the killed node is lost.
fail_over_and_back() {
    local port client clients=()
    rm -f "$WORK/stop"
    for port in 1007 2007; do
        in_ns client "$PROBE" echo --target "$VIP:$port" -n 20 --duration 120 --until-file "$WORK/stop" >"$WORK/probe-$port.log" &
        clients+=($!)
    done
    until_true 10 "the clients to connect" all_open 40

    "$LAB" kill a
    until_true 10 "node b to take over" "$LAB" primary
    "$LAB" start a
    until_true 20 "a switchover to node a" "$LAB" switchover a

    touch "$WORK/stop"
    for client in "${clients[@]}"; do wait "$client" || die "a client failed during the failover"; done
}

# need_equal_states DIRECTORY: the directory has the nodes' logs and sockets.
need_equal_states() {
    ! grep -E 'diverged|digest_mismatch' "$1"/*.log >&2 || die "the nodes diverged; do not release this build"
    ask_both "$1" | jq -es 'any(last.details.workers[]; .counters.digests_equal > 0)' >/dev/null ||
        die "node b has not compared its state with the primary's"
}
