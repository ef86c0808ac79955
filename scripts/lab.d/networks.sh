# Adds a second network, and switches with VLANs and LACP, to a lab that is up with --backend.
#
#   hf-client        hf-a, and likewise hf-b        hf-backend
#   bridge lan ----- lan0             back0 ------- bridge back, 10.30.0.20 and fd30::20
#                      '- Open vSwitch -'           behind it: 10.40.0.20 and fd40::20
#                             |
#                           node
# shellcheck shell=bash

LAN_VLAN=20
BACK_VLAN=30

add_second_network() {
    local node
    ip -n hf-backend link delete lan0
    # Without its own address, a bridge takes the lowest one of its ports, and changes it unannounced when one is added.
    ip -n hf-backend link add back address 02:00:00:00:30:20 up type bridge mcast_snooping 0
    ip netns exec hf-backend sysctl -qw net.ipv6.conf.{back,lo}.disable_ipv6=0 net.ipv4.conf.all.arp_ignore=1
    ip -n hf-backend address add 10.30.0.20/24 dev back
    ip -n hf-backend address add fd30::20/64 dev back nodad
    ip -n hf-backend address add 10.40.0.20/32 dev lo
    ip -n hf-backend address add fd40::20/128 dev lo

    for node in a b; do
        ip link add back0 netns "hf-$node" up type veth peer name "back-$node" netns hf-backend
        ip -n hf-backend link set "back-$node" master back up
    done
}

# add_router: makes the namespace hf-router the router between the client and the backend.
add_router() {
    ip netns exec hf-router sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 net.ipv6.conf.default.accept_dad=0
    connect_router client lan 77 30
    connect_router backend back 30 77
}

# connect_router HOST BRIDGE SUBNET OTHER-SUBNET
connect_router() {
    ip link add "$2" netns hf-router up type veth peer name router netns "hf-$1"
    ip -n "hf-$1" link set router master "$2" up
    ip -n hf-router address add "10.$3.0.254/24" dev "$2"
    ip -n hf-router address add "fd$3::fe/64" dev "$2"
    ip -n "hf-$1" route add "10.$4.0.0/24" via "10.$3.0.254"
    ip -n "hf-$1" route add "fd$4::/64" via "fd$3::fe"
}

# on_switch NODE COMMAND…
on_switch() {
    local directory=$LAB_DIR/switch-$1
    ip netns exec "hf-$1" env OVS_{RUN,LOG,DB,SYSCONF}DIR="$directory" "${@:2}"
}

# add_switch NODE
add_switch() {
    local node=$1 directory=$LAB_DIR/switch-$1
    mkdir "$directory"
    on_switch "$node" ovsdb-tool create
    on_switch "$node" ovsdb-server --remote="punix:$directory/db.sock" --pidfile --detach --log-file
    on_switch "$node" ovs-vsctl --no-wait init
    on_switch "$node" nice -n -20 ovs-vswitchd --disable-system --pidfile --detach --log-file

    # The userspace datapath forwards only single frames with complete checksums.
    ip netns exec hf-client ethtool -K "lan-$node" tx off
    ip netns exec hf-backend ethtool -K "back-$node" tx off
    on_switch "$node" ovs-vsctl add-br switch -- set bridge switch datapath_type=netdev \
        -- add-port switch lan0 "tag=$LAN_VLAN" -- add-port switch back0 "tag=$BACK_VLAN"
}

# add_cable NODE MEMBER: connects a TAP device to the switch's port-MEMBER. The switch cannot use the device itself,
# because it would race with DPDK to set the interface's flags.
add_cable() {
    local node=$1 member=$2
    ip -n "hf-$node" tuntap add "$member" mode tap multi_queue
    ip -n "hf-$node" link add "cable-$member" up type veth peer name "port-$member"
    ip -n "hf-$node" link set "port-$member" up
    ip netns exec "hf-$node" nft -f - <<RULES
table netdev $member {
    chain from_node { type filter hook ingress device "$member" priority 0; fwd to "cable-$member"; }
    chain to_node { type filter hook ingress device "cable-$member" priority 0; fwd to "$member"; }
}
RULES
}

# set_cable NODE MEMBER up|down
set_cable() {
    local carrier=on
    [ "$3" = up ] || carrier=off
    ip -n "hf-$1" link set "$2" carrier "$carrier"
    ip -n "hf-$1" link set "cable-$2" "$3"
}

# add_bond NODE lacp|active-backup: connects the node's TAP devices m0 and m1.
add_bond() {
    add_cable "$1" m0
    add_cable "$1" m1
    if [ "$2" = lacp ]; then
        on_switch "$1" ovs-vsctl add-bond switch bond port-m0 port-m1 lacp=active bond_mode=balance-tcp other_config:lacp-time=fast
    else
        on_switch "$1" ovs-vsctl add-port switch port-m0 -- add-port switch port-m1
    fi
}
