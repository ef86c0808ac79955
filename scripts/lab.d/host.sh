# The topology of `lab up --host`: each machine has one NIC, on a switch that accepts only each port's own MAC address.
# The client's host is also the gateway. This file is sourced by scripts/lab.
# shellcheck shell=bash disable=SC2154

is_host_mode() { [ "$(vdev)" = host ]; }

make_host() { # make_host NODE|w
    local number mac
    number=$(host_of "$1")
    make_lan_port "$1"
    in_ns "$1" sysctl -qw net.ipv4.ip_forward=0 net.ipv6.conf.{lo,lan0}.disable_ipv6=0
    in_ns "$1" ip -batch - <<IP
address replace 10.77.0.$number/24 dev lan0
address replace fd77::$number/64 dev lan0 nodad
route replace default via $CLIENT_ADDRESS
route replace ::/0 via $CLIENT_ADDRESS6
IP
    mac=$(in_ns "$1" ip -j link show lan0 | jq -r '.[0].address')
    in_ns client nft -f - <<NFT
table bridge holdfast_ports {
    chain own_mac { type filter hook prerouting priority 0; iifname $PORT$1 ether saddr != $mac drop; }
}
NFT
}
