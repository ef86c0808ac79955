# The case `networks` of `machines drill`: clients and backends on different networks, each with a bond. Sourced by machines.
#
#   hfm-client -- bridge lan == active-backup == node == LACP, tagged == Open vSwitch -- hfm-backend
#
# A bond has both NICs of one model, so the case moves their cables.
# shellcheck shell=bash

ACTIVE_BACKUP_MODEL=virtio
# QEMU's other models leave checksums to the host, and the userspace datapath of Open vSwitch does not complete them.
LACP_MODEL=e1000
BACK_VLAN=30 BACK_VIP=10.30.0.100 BACKEND=10.30.0.20

case_networks() {
    local node link_model=e1000e
    install_missing ethtool openvswitch-switch
    up "$PACKAGE"
    start_switch
    connect_backend
    for node in "${NODES[@]}"; do connect_bonds "$node"; done
    CLIENT_SPACE=hfm-backend serve

    NODE_TOML=networks_node_toml install_pair "$link_model"
    # Spinning workers would leave no CPU time for the switch.
    write_idle nap "$WORK/idle.toml"
    both "echo '$(cat "$WORK/idle.toml")' >>/etc/holdfast/profile.toml && sync"
    prepare
    start_pair
    await_bonds 5
    check_services

    lose_each_member lan "$ACTIVE_BACKUP_MODEL"
    lose_each_member back "$LACP_MODEL"
    lose_backend_network
    lose_bonded_primary
}

networks_node_toml() { # networks_node_toml NODE LINK-MODEL
    CLUSTER_TOML=networks_cluster_toml node_toml "$1" "$(profile_of "$ACTIVE_BACKUP_MODEL")" BOND "$(address_of link "$2")" |
        sed -e "s/\"BOND\"/$(members_of "$ACTIVE_BACKUP_MODEL")\nbond = \"active-backup\"/" \
            -e 's/^detection_timeout_ms = .*/detection_timeout_ms = 5000/' -e '/^\[node\]/a lone_start_ms = 60000' \
            -e "/^\[node.link\]/a profile = \"$(profile_of "$2")\""
    cat <<END

[[node.network]]
name = "back"
profile = "$(profile_of "$LACP_MODEL")"
device = $(members_of "$LACP_MODEL")
bond = "lacp"
vlan = $BACK_VLAN
address = "10.30.0.1$(number "$1")/24"
END
}

networks_cluster_toml() {
    echo "vip = [\"$VIP/24\", \"$BACK_VIP/24\"]"
    CLIENT=$BACKEND default_cluster_toml |
        sed "/^\[\[cluster.pool\]\]/a source = \"$BACK_VIP\"\nsource_only = true"
}

profile_of() { echo "${1/e1000e/e1000}"; }
members_of() { echo "[\"$(address_of lan "$1")\", \"$(address_of link "$1")\"]"; }

on_switch() { in_net env OVS_{RUN,LOG,DB,SYSCONF}DIR="$WORK/switch" "$@"; }

start_switch_daemon() { # start_switch_daemon PROGRAM ARGUMENT…
    quietly on_switch "$@" --pidfile --detach --log-file
    SERVERS+=("$(cat "$WORK/switch/$1.pid")")
}

connect_backend() {
    ip netns add hfm-backend
    ip link add back0 netns hfm-backend up type veth peer name backend netns hfm-net
    ip -n hfm-backend address add "$BACKEND/24" dev back0
    quietly ip netns exec hfm-backend ethtool -K back0 tx off
    in_net ip link set backend up
    on_switch ovs-vsctl --timeout=60 add-port switch backend "tag=$BACK_VLAN"
}

start_switch() {
    rm -rf "$WORK/switch"
    mkdir "$WORK/switch"
    on_switch ovsdb-tool create
    start_switch_daemon ovsdb-server --remote="punix:$WORK/switch/db.sock"
    on_switch ovs-vsctl --no-wait init
    start_switch_daemon ovs-vswitchd --disable-system
    on_switch ovs-vsctl --timeout=60 add-br switch -- set bridge switch datapath_type=netdev
}

# connect_bonds NODE: needed after each power_on, which restores the usual cabling.
connect_bonds() {
    local tap taps=("$(tap_of "$1" lan "$LACP_MODEL")" "$(tap_of "$1" link "$LACP_MODEL")")
    in_net ip link set dev "$(tap_of "$1" link "$ACTIVE_BACKUP_MODEL")" master lan
    for tap in "${taps[@]}"; do in_net ip link set dev "$tap" nomaster; done
    on_switch ovs-vsctl --timeout=60 --may-exist add-bond switch "bond-$1" "${taps[@]}" \
        lacp=active bond_mode=balance-tcp "trunks=$BACK_VLAN"
}

# set_member NODE lan|link MODEL up|down: changes the carrier at both ends of the cable.
set_member() {
    in_net ip link set dev "$(tap_of "$1" "$2" "$3")" "$4"
    if [ "$4" = up ]; then plug "$1" "$2-$3"; else unplug "$1" "$2-$3"; fi
}

status_of() { # status_of NODE FILTER: fails if the result of the jq filter is false or null
    remote "$1" holdfast status --json | jq -enr "input | $2"
}

await_bonds() { # await_bonds NUMBER-OF-MEMBERS-AND-NETWORKS
    local node
    for node in "${NODES[@]}"; do
        until_true 60 "all bond members and networks of $node to be up" status_of "$node" \
            ".details | [.ports[].members[]?.up, .networks[]?.up] | length == $1 and all"
    done
    until_true 90 "the pair to be in sync" in_sync
}

start_network_clients() {
    rm -f "$WORK/stop"
    local load=(--connections 8 --size 2000 --interval 200 --duration 600 --until-file "$WORK/stop")
    probe relayed echo "$SERVER_PORT" "${load[@]}"
    probe forwarded echo "$FORWARD_PORT" "${load[@]}"
    await_echoes
}

# Prints the addresses of each client connection, and the number of bytes that it has received.
received_bytes() {
    ip netns exec hfm-client ss -HOtin state established "dst $VIP:$SERVER_PORT or dst $VIP:$FORWARD_PORT" |
        awk 'match($0, /bytes_received:[0-9]+/) { print $3 "-" $4, substr($0, RSTART + 15, RLENGTH - 15) }'
}

# Data that was in flight during a failure cannot account for five echoes on every connection.
await_echoes() {
    received_bytes >"$WORK/received"
    until_true 60 "five more echoes on all 16 connections" has_new_echoes
}

has_new_echoes() {
    received_bytes | awk 'FILENAME != "-" { before[$1] = $2; next } $2 >= before[$1] + 10000 { count++ }
        END { exit count != 16 }' "$WORK/received" -
}

check_network_clients() { # check_network_clients WHEN
    await_echoes
    touch "$WORK/stop"
    collect_clients || die "$1: clients failed: ${FAILED[*]}: $(cat "$WORK/${FAILED[0]}".{json,err})"
    say "$1: all bytes verified; longest pause: relayed $(readable_us "$(gap_us relayed)")," \
        "forwarded $(readable_us "$(gap_us forwarded)")"
}

lose_each_member() { # lose_each_member PORT MODEL
    local node epoch member order=(lan link) members=".details.ports[] | select(.name == \"$1\").members"
    node=$(server)
    epoch=$(status_of "$node" .epoch)
    # Begin with the active member, so that both losses interrupt traffic.
    status_of "$node" "$members | first.active" >/dev/null || order=(link lan)

    for member in "${order[@]}"; do
        start_network_clients
        set_member "$node" "$member" "$2" down
        until_true 30 "$node to report the loss of $member-$2" status_of "$node" \
            "$members | map(select(.up | not).device) == [\"$(address_of "$member" "$2")\"]"
        await_echoes

        set_member "$node" "$member" "$2" up
        await_bonds 5
        check_network_clients "loss of member $member-$2 on $node"
        status_of "$node" ".role == \"primary\" and .epoch == $epoch" >/dev/null ||
            die "the loss of member $member-$2 changed the view"
    done
}

lose_backend_network() {
    local node member
    node=$(server)
    start_network_clients
    for member in lan link; do set_member "$node" "$member" "$LACP_MODEL" down; done
    until_true 30 "$(other "$node") to become primary" serves "$(other "$node")"
    until_true 30 "$node to be a backup without the backend network" status_of "$node" \
        '.role == "backup" and .details.networks[0].up == false'
    await_echoes

    for member in lan link; do set_member "$node" "$member" "$LACP_MODEL" up; done
    await_bonds 5
    check_network_clients "loss of the backend network on $node"
}

lose_bonded_primary() {
    local node
    node=$(server)
    start_network_clients
    cut_power "$node"
    until_true 30 "$(other "$node") to become primary" serves "$(other "$node")"
    await_echoes

    power_on "$node"
    connect_bonds "$node"
    boot "$node"
    until_true 90 "$node to be in sync after it lost power" in_sync
    await_bonds 5
    check_network_clients "power loss and reboot of $node"
}
