# HAProxy in TCP mode on both nodes of the lab, and keepalived, which gives one of them the VIP. Sourced by the relay drill.
# shellcheck shell=bash disable=SC2154

HAPROXY_ORDERS=9999 # the port on each node's loopback that takes orders

write_haproxy() {
    cat >"$WORK/haproxy.cfg" <<CONF
global
    stats socket ipv4@127.0.0.1:$HAPROXY_ORDERS level admin
defaults
    mode tcp
    timeout connect 1s
    timeout client 1h
    timeout server 1h
    option clitcpka
    option srvtcpka
    retries 3
    option redispatch 1
    default-server check inter 500ms fall 2 rise 1
listen redis
    bind :$REDIS_PORT
    server redis-1 $BACKEND_ADDRESS:$REDIS_PORT
listen postgres
    bind :5432
    server postgres-1 $BACKEND_ADDRESS:5432
listen web
    bind :8080
$(for number in "${WEB[@]}"; do echo "    server web-$number $BACKEND_ADDRESS:$(web_port "$number")"; done)
CONF
}

# Who comes back leaves the VIP where it is: it would cut connections once more.
write_keepalived() { # write_keepalived NODE PRIORITY
    cat >"$WORK/keepalived-$1.conf" <<CONF
global_defs {
    router_id $1
    vrrp_version 3
}
vrrp_instance vip {
    state BACKUP
    nopreempt
    interface lan0
    virtual_router_id 51
    priority $2
    advert_int 0.1
    virtual_ipaddress {
        $VIP/24 dev lan0
    }
}
CONF
}

# As important to the scheduler as a Holdfast node.
run_on() { # run_on NODE NAME COMMAND…
    local node=$1 name=$2
    shift 2
    # shellcheck disable=SC2016
    setsid sh -c 'echo -20 2>/dev/null >/proc/self/autogroup; exec ip netns exec "$@"' - "hf-$node" nice -n -20 "$@" \
        >>"$WORK/$name-$node.log" 2>&1 </dev/null &
    disown
}

start_haproxy() {
    write_haproxy
    write_keepalived a 100
    write_keepalived b 90
    ip netns exec hf-a ip address replace 10.77.0.1/24 dev lan0
    ip netns exec hf-b ip address replace 10.77.0.2/24 dev lan0
    revive_haproxy a
    until_true 10 "node a to acquire the VIP" has_vip a
    revive_haproxy b
}

revive_haproxy() { # revive_haproxy NODE
    ip netns exec "hf-$1" ip link set lan0 up
    run_on "$1" haproxy haproxy -db -f "$WORK/haproxy.cfg"
    until_true 10 "HAProxy on node $1 to respond" order_node "$1" "show info"
    run_on "$1" keepalived keepalived --vrrp --dont-fork --log-console --use-file "$WORK/keepalived-$1.conf" \
        --pid "$WORK/keepalived-$1.pid" --vrrp_pid "$WORK/vrrp-$1.pid"
}

has_vip() { ip netns exec "hf-$1" ip -4 address show dev lan0 up | grep -q "inet $VIP/"; }
serving_haproxy() { if has_vip a; then echo a; else has_vip b && echo b; fi; }

# A dead machine says nothing more, not even that its connections are over.
kill_haproxy() { # kill_haproxy NODE
    local pid
    ip netns exec "hf-$1" ip link set lan0 down
    for pid in $(ip netns pids "hf-$1"); do kill -KILL "$pid" 2>/dev/null || true; done
    ip netns exec "hf-$1" ip address delete "$VIP/24" dev lan0 2>/dev/null || true
    # Nor do these outlast a reboot. Their numbers may be those of other processes by now.
    rm -f "$WORK/keepalived-$1.pid" "$WORK/vrrp-$1.pid"
}

order_node() { # order_node NODE ORDER
    # shellcheck disable=SC2016
    ip netns exec "hf-$1" bash -c 'exec 3<>"/dev/tcp/127.0.0.1/$1" && echo "$2" >&3 && cat <&3' - "$HAPROXY_ORDERS" "$2" 2>&1
}
# Neither knows what the other one was told.
order_haproxy() { # order_haproxy drain|undrain BACKEND
    local node state=ready
    [ "$1" = undrain ] || state=drain
    for node in a b; do order_node "$node" "set server $2 state $state" >>"$WORK/orders.log" || true; done
}
add_to_haproxy() { # add_to_haproxy NUMBER
    local node server=web/web-$1
    for node in a b; do
        order_node "$node" "add server $server $BACKEND_ADDRESS:$(web_port "$1") check inter 500ms fall 2 rise 1" |
            grep -q registered || die "cannot add $server to HAProxy on node $node"
        order_node "$node" "enable health $server; set server $server state ready" >>"$WORK/orders.log"
    done
    # Whoever starts later reads it.
    (WEB+=("$1") && write_haproxy)
}
