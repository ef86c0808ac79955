# The set-up of docs/backend-failover.md: each node's machine has a web server, too. Sourced by demo and the replay drill.
# shellcheck shell=bash disable=SC2034

declare -A WEB_ADDRESS=([a]=10.77.0.21 [b]=10.77.0.22)

# A kernel does not receive what a node sends on its interface, so the server gets another one.
add_web_port() { # add_web_port NODE
    ip netns exec "hf-$1" sysctl -qw net.ipv4.conf.all.arp_ignore=1
    ip link add web0 netns "hf-$1" type veth peer name "web-$1" netns hf-client
    # A bridge takes the lowest address of its ports, and must keep it when this one goes.
    ip -n hf-client link set "web-$1" address "fe:ff:ff:ff:ff:0$1" master lan up
    ip -n "hf-$1" address add "${WEB_ADDRESS[$1]}/24" dev web0
    ip -n "hf-$1" link set web0 up
}

# These find a silent server in about a second.
CHECKS=$'check = "connect"\ncheck_every_ms = 250\nwhen_down = "reset"'

replay_pool() { # replay_pool NAME PORT REPLAY [KEYS]: the lines of node.toml for this port of both servers
    cat <<TOML
[[cluster.service]]
name = "$1"
kind = "relay"
port = $2
pool = "$1"
log_connections = true

[[cluster.pool]]
name = "$1"
replay = $3
${4:-}
backend = [{ name = "a", address = "${WEB_ADDRESS[a]}:$2" }, { name = "b", address = "${WEB_ADDRESS[b]}:$2" }]
TOML
}
