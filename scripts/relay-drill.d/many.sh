# Many silent connections behind a relay, of which a takeover may lose none. Sourced by relay-drill.
# shellcheck shell=bash disable=SC2154

# Each group has a client, a service and a server of its own: so ports and open files suffice on any machine.
GROUP=10000
# Groups that open or ask at the same time. All at once would be a SYN flood.
AT_ONCE=4
ECHO_SERVER=$BIN/echo-server

group_address() { echo "10.77.0.$((100 + $1))"; }
group_size() { # group_size NUMBER OF: the last group has what is left
    local left=$(($2 - ($1 - 1) * GROUP))
    echo $((left < GROUP ? left : GROUP))
}

many_config() { # many_config GROUPS
    local group
    for group in $(seq "$1"); do
        cat <<TOML
[[cluster.service]]
name = "many-$group"
kind = "relay"
port = $((9000 + group))
pool = "many-$group"
# A burst of clients must not count as a flood: they would be relayed.
backlog = 65536
syn_cookies_above = 65536

[[cluster.pool]]
name = "many-$group"
forward = $FORWARD
connect_timeout_ms = 60000
backend = [{ name = "echo", address = "$(group_address "$group"):7" }]

TOML
    done
}

all_listen() { [ "$(ip netns exec hf-backend ss -Hltn "sport = :7" | wc -l)" -eq "$1" ]; }
nodes_hold() { # nodes_hold COUNT: both, in sync
    "$LAB" status --json | jq -e --argjson n "$1" '.in_sync and .a.connections == $n and .b.connections == $n' >/dev/null
}

resident_kib() { awk '/^VmRSS:/ { print $2 }' "/proc/$("$LAB" status --json | jq '.[.primary].details.pid')/status"; }

await_file() { until_true 300 "the file $1 to be created" test -e "$WORK/$1"; }

hold_many() { # hold_many COUNT
    local count=$1 groups=$((($1 + GROUP - 1) / GROUP)) group node killed legs=2 empty
    ! $FORWARD || legs=1
    "$LAB" down
    "$LAB" up --backend
    eval "$("$LAB" env)"
    ulimit -Sn "$(ulimit -Hn)"
    for group in $(seq "$groups"); do
        ip netns exec hf-backend ip address add "$(group_address "$group")/24" dev lan0
        serve "echo-$group" "$ECHO_SERVER" --listen "$(group_address "$group")"
    done
    until_true 20 "$groups backends to listen" all_listen "$groups"
    # Nodes that wake for each packet would leave the clients and servers no core.
    for node in a b; do write_idle nap "$LAB_DIR/$node.profile.toml"; done
    # Shards do not share evenly.
    LAB_CONNECTIONS=$((count * legs * 5 / 4 + 1000)) LAB_EXTRA=$(many_config "$groups") "$LAB" start
    empty=$(resident_kib)
    for group in $(seq "$groups"); do
        probe "many-$group" idle $((9000 + group)) -n "$(group_size "$group" "$count")" --seed "$group" \
            --ready-file "$WORK/ready-$group" --until-file "$WORK/stop-$group" --duration 3600 --grace 120
        [ "$group" -le $AT_ONCE ] || await_file "ready-$((group - AT_ONCE))"
    done
    for group in $(seq "$groups"); do await_file "ready-$group"; done
    until_true 60 "both nodes to hold $count connections" nodes_hold $((count * legs))
    say "the primary's resident memory grew by $((($(resident_kib) - empty) * 1024 / count)) bytes per connection"
    killed=$("$LAB" primary)
    "$LAB" kill "$killed"
    until_true 20 "the other node to take over" "$LAB" primary
    say "node $killed was killed; node $("$LAB" primary) is now the primary"
    check "all clients were still running after the kill" all_run
    for group in $(seq "$groups"); do
        touch "$WORK/stop-$group"
        [ "$group" -le $AT_ONCE ] || until_true 130 "a batch of connections to be checked" test -s "$WORK/many-$((group - AT_ONCE)).json"
    done
    check "all $count connections still work" collect_clients
    check "backends accepted exactly $count connections" test "$(counted_by backend PassiveOpens)" -eq "$count"
    check "no connection was reset at either end" test "$(counted_by client EstabResets)$(counted_by backend EstabResets)" = 00
}
