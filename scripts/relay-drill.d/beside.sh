# The same clients and servers behind Holdfast, then behind HAProxy with keepalived. Sourced by relay-drill.
# shellcheck shell=bash disable=SC2154

# Long enough for a silent client to notice that its connection has died.
BESIDE_ROUND_S=8
FIRST_WEB=(1 2 3) # nginx, each on a port of its own; more are added later
WEB_PIDS=()
web_port() { echo $((8080 + $1)); }

serve_web() { # serve_web NUMBER
    cat >"$WORK/web-$1.conf" <<CONF
daemon off;
master_process off;
pid $WORK/web-$1.pid;
error_log stderr crit;
events {}
http {
    access_log off;
    server {
        listen $(web_port "$1");
        location / { return 200 "right\n"; }
    }
}
CONF
    serve "web-$1" nginx -c "$WORK/web-$1.conf" -e "$WORK/web-$1.log"
    WEB_PIDS[$1]=$!
}

start_holdfast() {
    LAB_EXTRA=$(
        relay_to redis "$REDIS_PORT"
        relay_to postgres 5432
        printf '[[cluster.service]]\nname = "nginx"\nkind = "relay"\nport = 8080\npool = "web"\n[[cluster.pool]]\nname = "web"\n'
        for number in "${WEB[@]}"; do web_lines "$number"; done
    )
    export LAB_EXTRA
    "$LAB" start
}
# The pool of nginx is the last one in a node's file.
web_lines() { printf '[[cluster.pool.backend]]\nname = "web-%s"\naddress = "%s:%s"\n' "$1" "$BACKEND_ADDRESS" "$(web_port "$1")"; }
add_to_holdfast() { # add_to_holdfast NUMBER
    local node lines
    lines=$(web_lines "$1")
    # Whoever starts later reads it, too.
    LAB_EXTRA+=$'\n'$lines
    for node in a b; do
        printf '\n%s\n' "$lines" >>"$LAB_DIR/$node.toml"
        "$HOLDFAST" reload -s "$LAB_DIR/$node.sock" >>"$WORK/orders.log"
    done
}
revive_holdfast() { "$LAB" start "$1"; }
serving_holdfast() { "$LAB" primary; }
kill_holdfast() { "$LAB" kill "$1"; }
order_holdfast() { "$HOLDFAST" backends "$1" "$2" -s "$LAB_DIR/$("$LAB" primary).sock" >>"$WORK/orders.log"; }

# One server is added, another one drained, and a node dies. The drained server is killed, gets clients again while it is dead,
# and comes back. At last a server dies that has clients.
beside_round() { # beside_round SIDE
    local killed new=$((${#WEB[@]} + 1))
    serve_web "$new"
    await_server "web-$new" "$(web_port "$new")"
    add_to_"$1" "$new"
    WEB+=("$new")
    order_"$1" drain web/web-2
    sleep "$(awk -v seed="$RANDOM" 'BEGIN { srand(seed); print 0.2 + rand() / 2 }')"
    killed=$(serving_"$1")
    kill_"$1" "$killed"
    until_true 20 "another node to take over" serving_"$1"
    kill -KILL "${WEB_PIDS[2]}"
    order_"$1" undrain web/web-2
    sleep 0.5
    kill -KILL "${WEB_PIDS[1]}"
    sleep 0.5
    serve_web 1
    serve_web 2
    revive_"$1" "$killed"
    say "$1, round $round: node $killed was killed and restarted"
}

drill_behind() { # drill_behind SIDE: what clients noticed goes to $WORK/SIDE.tally
    local side=$1 round number began
    rm -rf "$WORK/stop" "$WORK/postgres"
    WEB=("${FIRST_WEB[@]}")
    "$LAB" down
    "$LAB" up --backend
    eval "$("$LAB" env)"
    serve_redis
    serve_postgres
    for number in "${WEB[@]}"; do serve_web "$number"; done
    for number in "$REDIS_PORT" 5432 $(for number in "${WEB[@]}"; do web_port "$number"; done); do
        await_server "the backend on port $number" "$number"
    done
    start_"$side"
    # shellcheck disable=SC2016
    serve news bash -c 'while sleep 0.05; do echo "PUBLISH steady news"; done | redis-cli -h "$1"' - "$BACKEND_ADDRESS"
    client steady python3 "$REPO/scripts/relay-drill.d/steady.py" "$VIP" "$WORK/stop"
    sleep 2
    for round in $(seq "$rounds"); do
        began=$SECONDS
        beside_round "$side"
        sleep $((began + BESIDE_ROUND_S > SECONDS ? began + BESIDE_ROUND_S - SECONDS : 0))
    done
    touch "$WORK/stop"
    collect_clients || die "the clients failed: $(tail -n 5 "$WORK/steady.err")"
    mv "$WORK/steady.json" "$WORK/$side.tally"
}

print_beside() {
    printf '%-10s  %-30s  %s\n' '' Holdfast 'HAProxy and keepalived'
    printf '%-10s  %6s %6s %13s   %6s %6s %13s\n' client errors lost 'longest stall' errors lost 'longest stall'
    jq -rs '.[0].clients as $ours | .[1].clients as $theirs | $ours | keys_unsorted[] | [., ($ours[.], $theirs[.]
        | .errors, .lost, "\(.longest_stall_ms) ms")] | @tsv' "$WORK/holdfast.tally" "$WORK/haproxy.tally" |
        awk -F'\t' '{ printf "%-10s  %6s %6s %13s   %6s %6s %13s\n", $1, $2, $3, $4, $5, $6, $7 }'
}

beside_haproxy() {
    drill_behind holdfast
    drill_behind haproxy
    print_beside
    # A page may be under way when its server dies. That is rare; a node that dies may break none.
    jq -e --argjson rounds "$rounds" '.unanswered == 0 and all(.clients | del(.nginx)[]; .errors == 0)
        and .clients.nginx.errors <= 1 + $rounds / 5' "$WORK/holdfast.tally" >/dev/null
}
