# The topology of `lab up --routed`. The VIPs are outside the LAN, and the client and the backend reach them through
# hf-router, which has a BGP session with BFD to each node's machine. This file is sourced by scripts/lab.
# shellcheck shell=bash disable=SC2154,SC2034

ROUTER_ADDRESS=10.77.0.254
ROUTER_ADDRESS6=fd77::254

has_router() { [ "$(choice ingress switch)" = routed ]; }
# The nodes that `lab resize` adds are not Raft voters.
voting_nodes() { choice voting-nodes ${#NODES[@]}; }

use_host_addresses() {
    [ "$(choice vdev '')" != host ] || ETCD_ADDRESS=10.77.0.9 ETCD_URL=https://10.77.0.9:2379
    ! has_router || VIP=10.81.0.100 VIP6=fd81::100 DETECTION_MS=${LAB_DETECTION_MS:-500}
}

make_router() {
    local -x PATH=$PATH:$FETCHED
    need_programs bird:bird2
    local host
    make_namespace router
    make_lan_port router
    # By default, the client's bridge takes the lowest address of its ports, which `lab resize` could change.
    in_ns client ip link set lan address 02:77:00:00:00:10
    in_ns router sysctl -qw net.ipv6.conf.{lo,lan0}.disable_ipv6=0 net.ipv{4,6}.conf.all.forwarding=1 \
        net.ipv4.conf.{all,lan0}.send_redirects=0 net.ipv{4,6}.fib_multipath_hash_policy=3
    in_ns router ip address replace "$ROUTER_ADDRESS/24" dev lan0
    in_ns router ip address replace "$ROUTER_ADDRESS6/64" dev lan0 nodad
    # The client and the backend share the nodes' subnet, so docs/scale-out.md requires this rule.
    in_ns router nft 'table ip6 lab { chain out { type filter hook output priority 0; icmpv6 type nd-redirect drop; }; }'
    command_rehash
    for host in client backend; do
        namespace_exists "hf-$host" || continue
        in_ns "$host" ip route replace 10.81.0.0/24 via "$ROUTER_ADDRESS"
        in_ns "$host" ip route replace fd81::/64 via "$ROUTER_ADDRESS6"
    done
    router_bird | start_bird router
    for host in "${NODES[@]}"; do
        in_ns "$host" ip route replace default via "$ROUTER_ADDRESS"
        in_ns "$host" ip route replace ::/0 via "$ROUTER_ADDRESS6"
        node_bird "$host" | start_bird "$host"
    done
}

start_bird() { # start_bird HOST: reads the configuration from the standard input
    cat >"$LAB_DIR/$1.bird.conf"
    ! is_running "$1.bird" || return 0
    in_ns "$1" sysctl -qw net.ipv4.ip_local_port_range="49152 65535"
    setsid sh -c 'echo -20 2>/dev/null >/proc/self/autogroup; exec ip netns exec "$@"' - "hf-$1" nice -n -20 \
        bird -d -c "$LAB_DIR/$1.bird.conf" -s "$LAB_DIR/$1.bird.ctl" >"$LAB_DIR/$1.bird.log" 2>&1 </dev/null &
    note_pid "$1.bird" $!
}

common_bird() { # common_bird ROUTER-ID AS
    cat <<BIRD
router id $1;
protocol device {}
protocol bfd { interface "*" { interval 100 ms; multiplier 3; }; }
template bgp session { local as $2; bfd on; hold time 3; graceful restart off; connect delay time 1; connect retry time 1; error wait time 1, 2; }
BIRD
}

router_bird() {
    local node
    common_bird "$ROUTER_ADDRESS" 65000
    printf 'protocol kernel { merge paths; %s { export all; }; }\n' ipv4 ipv6
    for node in "${ALL_NODES[@]}"; do
        printf 'protocol bgp %s from session { passive; neighbor %s as 65001; %s { import all; export none; }; }\n' \
            "${node}_v4" "10.77.0.$(host_of "$node")" ipv4 "${node}_v6" "fd77::$(host_of "$node")" ipv6
    done
}

node_bird() { # node_bird NODE
    common_bird "10.77.0.$(host_of "$1")" 65001
    printf 'protocol kernel { learn; scan time 1; %s { import where net ~ [%s]; export none; }; }\n' \
        ipv4 10.81.0.0/24+ ipv6 fd81::/64+
    printf 'protocol bgp %s from session { neighbor %s as 65000; %s { import none; export all; next hop self; }; }\n' \
        router_v4 "$ROUTER_ADDRESS" ipv4 router_v6 "$ROUTER_ADDRESS6" ipv6
}

# Succeeds if the router has a next hop for each route that a node exports, and the nodes have noticed their sessions.
has_all_routes() {
    local node version vip network
    for vip in "4 $VIP 10.77.0." "6 $VIP6 fd77::"; do
        read -r version vip network <<<"$vip"
        for node in $(running); do
            [ -n "$(ip -n "hf-$node" "-$version" route show "$vip")" ] || continue
            [[ $(ip -n hf-router "-$version" route show "$vip") == *"via $network$(host_of "$node") "* ]] || return 1
        done
    done
    for node in $(running); do
        [[ $(field_of "$node" '.details.member.takeover_obstacle') != *"router test"* ]] || return 1
    done
}

# The hash always covers the ports, and cycles through the combinations of the two addresses and the protocol.
command_rehash() {
    has_router || die "rehash: this lab has no router; run 'lab up --routed'"
    local fields
    fields=$(in_ns router sysctl -n net.ipv4.fib_multipath_hash_fields)
    in_ns router sysctl -qw net.ipv{4,6}.fib_multipath_hash_fields=$((0x30 | (fields + 1) % 8))
}

command_resize() {
    local node voters
    if ! has_router || [ "$(register)" = pair ]; then die "resize: requires 'lab up --routed' with raft or etcd"; fi
    voters=$([ "$(register)" = raft ] && voting_nodes || echo 2)
    [[ ${1:-} == [$voters-4] ]] || die "resize: invalid number of nodes '${1:-}': expected $voters to 4"
    for node in "${ALL_NODES[@]:$1}"; do ! is_running "$node" || die "resize: stop node $node first"; done
    echo "$voters" >"$LAB_DIR/voting-nodes"
    echo "$1" >"$LAB_DIR/nodes"
    NODES=("${ALL_NODES[@]:0:$1}")
    for node in "${NODES[@]}"; do
        ! namespace_exists "hf-$node" || continue
        make_namespace "$node"
        make_host "$node"
    done
    make_router
}
