# Two groups on two nodes beside one pair; sourced, never run.
# shellcheck shell=bash
# shellcheck disable=SC2034 # the other parts use what is set here
#
# Two cores cannot run two busy nodes and their clients. So the groups get their load in turn: the serving node has its
# core to itself, and the generator shares the follower's. Both nodes' busy time is taken in each turn. The result is the
# busier node's time for a request, with requests divided evenly among the groups. It does not show what it costs a node
# to serve and to follow in the same loop.

GROUP_VIPS=("$VIP" 10.77.0.101)
GROUP_HOMES=(a b)
GROUP_CORES=("$SERVER_CORE" "$CLIENT_CORE")
DOWNLOAD=64k.bin

make_download() { mkdir -p "$1" && head -c 65536 /dev/urandom >"$1/$DOWNLOAD"; }

serve_groups_over_memif() { # serve_groups_over_memif GROUPS
    make_download "$WORK/www"
    MEMIF_GROUPS=$1 serve_pair_over_memif 1500 20000
}

serve_groups_in_lab() { # serve_groups_in_lab GROUPS
    local node relays
    "$LAB" up --backend --groups "$1"
    prepare_client
    use_cubic backend
    make_download "$WWW"
    for node in a b; do write_idle share "$LAB_DIR/$node.profile.toml"; done
    relays=$(
        RELAYED=("$MEMIF_RELAY:$ECHO") && relay_config
        RELAYED=("$MEMIF_FORWARD:$ECHO") && FORWARD=yes relay_config | sed 's/"port-/"forward-/'
    )
    LAB_EXTRA=$relays LAB_DETECTION_MS=$CALM_MS "$LAB" start
    spawn echo-server ip netns exec hf-backend "$ECHO_SERVER" --listen "$BACKEND_ADDRESS" --congestion cubic
    until_true 5 "echo-server to listen" backend_listens
}

# ask_both FOLDER ARGUMENT…: the status of node a and of node b, whose sockets are there.
ask_both() {
    local node
    for node in a b; do "$HOLDFAST" status --json "${@:2}" -s "$1/$node.sock"; done
}
# Prints the epochs, if all groups are at home and in sync.
settled_epochs() {
    ask_both "$1" | jq -ces 'select(.[0].serving and all(.in_sync and all(.groups[]?; .primary == .home)))
        | map((.groups // [.])[].epoch)'
}

# while_in_sync DIRECTORY COMMAND…: runs a measurement of two nodes whose sockets are in DIRECTORY. The result is
# discarded if the roles change meanwhile, because a primary that has lost its backup is faster.
while_in_sync() {
    local sockets=$1 epochs
    shift
    until_true 10 "all groups to be on their home nodes and in sync" settled_epochs "$sockets"
    epochs=$(settled_epochs "$sockets")
    "$@" >"$WORK/unconfirmed"
    [ "$(settled_epochs "$sockets")" = "$epochs" ] ||
        die "the nodes changed roles or lost sync during the measurement; try again on an idle machine"
    cat "$WORK/unconfirmed"
}

# load_group memif|kernel LOAD GROUP: the answer is in $RESULT.
load_group() {
    local VIP=${GROUP_VIPS[$3]} MEMIF_NODE=${GROUP_HOMES[$3]} CLIENT_CORE=${GROUP_CORES[1 - $3]}
    via "$1"
    if [ "$1" = kernel ]; then
        taskset -pc "$CLIENT_CORE" "$(pid_of echo-server)"
    else
        BACKEND+=(--echo-port "$ECHO")
    fi
    case $1:$2 in
    *:echo) rpc "$VIP:$ECHO" 64 ;;
    *:http) rpc "$VIP:$HTTP" 8 --protocol http --path "/$DOWNLOAD" ;;
    *:relay) rpc "$VIP:$MEMIF_RELAY" 64 ;;
    kernel:forward) rpc "$VIP:$MEMIF_FORWARD" 64 ;;
    memif:forward) run_forward_rate "$MEMIF_FORWARD" >"$RESULT" ;;
    esac
}

# keep_lan_of GROUP: an idle client at its home. A serving node whose memif has no other end spins on its unsent heartbeats.
keep_lan_of() {
    local node=${GROUP_HOMES[$1]} address=10.77.0.12 port=$((10000 + RANDOM))
    write_idle nap "$WORK/keeper.profile.toml"
    spawn keeper "$PERF" idle --target "${GROUP_VIPS[$1]}:$ECHO" -n 1 --hold 3600 --address $address/24 --ports $port-$port \
        --device "$(memif_device client "lan-$node")" --profile memif --profile-file "$WORK/keeper.profile.toml" \
        --core "${GROUP_CORES[$1]}" --file-prefix hf-bench-keeper --quiet
    until_true 10 "an idle client to connect to node $node (see $WORK/keeper.log)" has_client "$node" $address:$port
}
# finish_keeper CORE-INDEX: moves the idle client off its node's core and ends it. Otherwise it would preempt the node
# while disconnecting (see pin_interrupt_thread).
finish_keeper() {
    ! runs keeper || taskset -apc "${GROUP_CORES[$1]}" "$(pid_of keeper)" >/dev/null
    finish keeper
}
has_client() { "$HOLDFAST" conns --json -s "$WORK/$1.sock" | grep -F "$2"; }

# take_turns memif|kernel GROUPS LOAD DIRECTORY: loads one group at a time, and prints the CPU time per request of both nodes.
take_turns() {
    local group
    for ((group = 0; group < $2; group++)); do
        [ "$1 $2" != "memif 2" ] || keep_lan_of $((1 - group))
        ask_both "$4" --latency --reset >/dev/null
        load_group "$1" "$3" $group >/dev/null
        ask_both "$4" --latency | jq -cs "map($BUSY_NS / $(jq .requests "$RESULT"))"
        finish_keeper $group
    done
}

busier_node() { # busier_node memif|kernel GROUPS [LOAD]
    local sockets=$WORK RESULT=$WORK/turn.json load
    [ "$1" = memif ] || sockets=$LAB_DIR
    for load in ${3:-echo http relay forward}; do
        while_in_sync "$sockets" take_turns "$1" "$2" "$load" "$sockets" >"$WORK/turns"
        jq -cs --arg name "${NAME}_$load" '{name: $name, value: (transpose | map(add / length) | max), unit: "ns/request",
            turns: map({a: .[0], b: .[1]})}' "$WORK/turns"
    done
}
