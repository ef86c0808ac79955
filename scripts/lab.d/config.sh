# The files of the lab's nodes and of its witness. This file is sourced by scripts/lab.
# shellcheck shell=bash disable=SC2154,SC2153

# Runs `holdfast init` for the lab's mode. All nodes derive their files from the result.
write_init_file() {
    local address=10.77.0.1/24 options=(--vip "$VIP/24" --address 10.77.0.1 --peer 10.77.0.2)
    if is_host_mode; then
        ! has_router || options+=(--routed)
        [ "$(register)" = pair ] || options+=(--witness 10.77.0.9)
    else
        address=10.79.0.1/24
        options+=(--lan lan0 --link link0)
        [ "$(register)" = pair ] || options+=(--witness 10.79.0.9 --peer-management 10.79.0.2)
    fi
    init_file "$address" "${options[@]}" >"$LAB_DIR/init.toml"
}

copy_custom_config() { [ -e "$LAB_DIR/$1.custom.toml" ] && install -m 600 "$LAB_DIR/$1.custom.toml" "$LAB_DIR/$1.toml"; }

write_config() { # write_config NODE
    local node=$1 file=$LAB_DIR/$1.toml service_rule=swmu
    [[ $(commit) != @(swfr|quorum) ]] || service_rule=$(commit)
    local lan_network=10.77.0. link_networks=(10.78.0. 10.80.0.) link_prefix=24
    [ -z "${LAB_IPV6_ONLY:-}" ] || lan_network=fd77:: link_networks=(fd78:: fd80::) link_prefix=64

    local base
    base=$(cat "$LAB_DIR/init.toml")
    # `holdfast init` writes the keys of Raft, which the other registers reject.
    [ "$(register)" = raft ] || base=$(sed '/^\[register\]/,/^$/d' <<<"$base")

    {
        cluster_changes
        builtin_services
        node_changes
        if is_host_mode; then host_changes; else port_changes; fi
        printf '[admin]\nsocket = "%s"\n' "$(socket_of "$node")"
        [ "$(register)" = pair ] || register_table "$node"
    } | derive_config <(echo "$base") >"$file"

    ! has_tls || write_tls_services "$service_rule" >>"$file"
    [ -z "${LAB_EXTRA:-}" ] || printf '\n%s\n' "$LAB_EXTRA" >>"$file"
    [ -z "${LAB_EDIT:-}" ] || sed -i -e "$LAB_EDIT" "$file"
}

# key NAME VALUE: prints nothing without a value, so that the setting of `holdfast init` or the default applies.
key() { [ -z "$2" ] || echo "$1 = $2"; }
text_key() { key "$1" "${2:+\"$2\"}"; }

# The following functions use the variables of write_config. If one of them changes a further key that `holdfast init`
# writes, add it to daemon/tests/e2e/lab_config.rs.

cluster_changes() {
    local vip vips='' prefix=24 prefix6=64 rule=swmu
    ! has_router || prefix=32 prefix6=128
    [ -n "${LAB_IPV6_ONLY:-}" ] || for vip in $(vips "$VIP"); do vips+="\"$vip/$prefix\", "; done
    for vip in $(vips "$VIP6"); do vips+="\"$vip/$prefix6\", "; done
    [ "$(commit)" != none ] || rule=none

    cat <<TOML
[cluster]
name = "$CLUSTER"
secret = "$SECRET"
vip = [${vips%, }]
vmac = "$VMAC"
ingress = "$(ingress)"
# All nodes share one machine, often with those of other labs, so their tables are small.
shards = 4
max_connections = ${LAB_CONNECTIONS:-20000}
buffer_mib = 512
detection_timeout_ms = $DETECTION_MS
TOML
    text_key encryption "${LAB_ENCRYPTION:-}"
    # group_by follows from the number of addresses.
    [ "$GROUP_COUNT" = 1 ] || key groups "$GROUP_COUNT"
    key copies "$(choice copies "")"

    echo '[cluster.commit]'
    text_key rule "$rule"
    key confirm_bytes "${LAB_CONFIRM_BYTES:-}"
    key confirm_delay_us "${LAB_CONFIRM_DELAY_US:-}"
}

builtin_services() {
    builtin_service echo echo 7
    builtin_service discard discard 9
    builtin_service stream stream 19
    builtin_service stream-n stream 20
    text_key length requested
    builtin_service web http 80
    text_key root "$WWW"
}

builtin_service() { # builtin_service NAME KIND PORT
    printf '[[cluster.service]]\nname = "%s"\ncommit = "%s"\nkind = "%s"\nport = %s\n' "$1" "$service_rule" "$2" "$3"
}

node_changes() {
    cat <<TOML
[node]
name = "$node"
priority = $(priority_of "$node")
cores = [${LAB_CORES:-$(core_of "$node")}]
lone_start_ms = ${LAB_LONE_START_MS:-15000}
TOML
    key burst_size "${LAB_BURST_SIZE:-}"
    key home_after_s "${LAB_HOME_AFTER_S:-}"
    key backup_timeout_ms "${LAB_BACKUP_TIMEOUT_MS:-}"
    [ ! -e "$LAB_DIR/$node.profile.toml" ] || text_key profile_file "$LAB_DIR/$node.profile.toml"
    [ ! -e "$LAB_DIR/$node.keys" ] || text_key key_file "$LAB_DIR/$node.keys"
}

# Prints the rest of [node], and the peers, in host mode.
host_changes() {
    local peer
    text_key address "$lan_network$(host_of "$node")"
    for peer in "${NODES[@]}"; do
        [ "$peer" = "$node" ] || printf '[[peer]]\nname = "%s"\naddress = "%s"\n' "$peer" "$lan_network$(host_of "$peer")"
    done
}

# Prints the rest of [node], and the peers, for an appliance.
port_changes() {
    local host vlan addresses link peer peer_links
    host=$(host_of "$node")
    vlan=$(choice vlan "")
    addresses="\"fd77::$host/64\""
    [ -n "${LAB_IPV6_ONLY:-}" ] || addresses="\"10.77.0.$host/24\", $addresses"
    text_key profile "$(vdev)"

    echo '[node.lan]'
    device_keys "$(vdev)" "$LAN"
    key vlan "$vlan"
    key address "[$addresses]"
    key gateway "${LAB_GATEWAY:+[$LAB_GATEWAY]}"

    for link in "${!LINKS[@]}"; do
        echo '[[node.link]]'
        text_key profile "$(link_profile)"
        device_keys "$(link_profile)" "${LINKS[link]}"
        key vlan "${vlan:+$((vlan + 1))}"
        text_key address "${link_networks[link]}$host/$link_prefix"
        key mtu "$(link_mtu)"
    done

    for peer in "${NODES[@]}"; do
        [ "$peer" != "$node" ] || continue
        host=$(host_of "$peer")
        peer_links=$(for link in "${!LINKS[@]}"; do printf '"%s", ' "${link_networks[link]}$host"; done)
        printf '[[peer]]\nname = "%s"\nlan = "%s"\nlink = [%s]\n' "$peer" "$lan_network$host" "${peer_links%, }"
    done
}

device_keys() { # device_keys PROFILE INTERFACE
    case $1 in
    tap) printf 'device = "tap-%s"\nbridge = "br-%s"\n' "$2" "$2" ;;
    memif) text_key device "$(memif_device "$node" "$2")" ;;
    *) text_key device "$2" ;;
    esac
}

register_table() { # register_table NODE|w
    local voter voters='' network=10.79.0
    ! is_host_mode || network=10.77.0
    if [ "$(register)" = etcd ]; then
        printf '[register]\nkind = "etcd"\nendpoints = ["%s"]\nca_file = "%s"\n' "$ETCD_URL" "$LAB_DIR/etcd.pem"
        return
    fi

    for voter in "${ALL_NODES[@]:0:$(voting_nodes)}" $(! has_witness || echo w); do
        voters+="${voters:+, }$voter = \"$network.$(host_of "$voter"):7500\""
    done
    cat <<TOML
[register]
kind = "raft"
voters = { $voters }
folder = "$LAB_DIR/$1.register"
TOML
}

write_witness() {
    cat >"$LAB_DIR/w.toml" <<TOML
[cluster]
name = "lab"
secret = "$SECRET"

$(register_table w)

[witness]
name = "w"
TOML
}
