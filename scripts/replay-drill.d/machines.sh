# The set-up of docs/replay.md: each node's machine has a web server, too. Sourced by demo and replay-drill.
# shellcheck shell=bash

declare -A WEB_ADDRESS=([a]=10.77.0.21 [b]=10.77.0.22)

# A kernel does not receive what a node sends on its interface, so the server gets another one.
add_web_port() { # add_web_port NODE
    ip netns exec "hf-$1" sysctl -qw net.ipv4.conf.all.arp_ignore=1
    ip link add web0 netns "hf-$1" type veth peer name "web-$1" netns hf-client
    ip -n hf-client link set "web-$1" master lan up
    ip -n "hf-$1" address add "${WEB_ADDRESS[$1]}/24" dev web0
    ip -n "hf-$1" link set web0 up
}

machines_pool() {
    cat <<TOML
[[cluster.service]]
name = "files"
kind = "relay"
port = 8080
pool = "files"

[[cluster.pool]]
name = "files"
replay = true
check = "connect"
check_every_ms = 250
when_down = "reset"
backend = [{ name = "a", address = "${WEB_ADDRESS[a]}:8080" }, { name = "b", address = "${WEB_ADDRESS[b]}:8080" }]
TOML
}

# The server's cable is pulled first, so that its kernel's FIN or RST reaches nobody.
lose_machine() { # lose_machine NODE SERVER-PID…
    ip -n hf-client link set "web-$1" nomaster
    signal_process "$1" KILL
    kill -KILL -- "${@:2}"
}
