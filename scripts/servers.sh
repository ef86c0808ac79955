# Ordinary servers behind relays, for demo and the relay drill; sourced, never run. Needs lib.sh, `lab up --backend`, and
# the addresses of `lab env`.
# shellcheck shell=bash

REDIS_PORT=6379
FORWARD=false # of the pools that `relay_to` writes

serve() { # serve NAME COMMAND…: on the lab's host for servers, until `lab down`
    local name=$1
    shift
    ip netns exec hf-backend "$@" >"$WORK/$name.err" 2>&1 </dev/null &
    disown
}

# shellcheck disable=SC2016
serve_redis() {
    # The package redis-tools has the server under another name. Which program it is follows from what it is called.
    serve redis-server bash -c 'exec -a redis-server redis-check-rdb "$@"' - \
        --port "$REDIS_PORT" --bind "$BACKEND_ADDRESS" --protected-mode no --save '' --dir "$WORK"
}

redis_connections() { # how many Redis has had, this question included
    ip netns exec hf-backend redis-cli -h "$BACKEND_ADDRESS" INFO stats | sed -n 's/^total_connections_received:\([0-9]*\).*/\1/p'
}

await_server() { # await_server NAME PORT
    until_true 20 "$1 to listen" listens "$2"
}
listens() { ip netns exec hf-backend ss -Hltn "sport = :$1" | grep -q .; }

relay_to() { # relay_to NAME PORT: the lines of node.toml that relay this port to the same port of that host
    cat <<TOML
[[cluster.service]]
name = "$1"
kind = "relay"
port = $2
pool = "$1"

[[cluster.pool]]
name = "$1"
forward = $FORWARD

[[cluster.pool.backend]]
name = "$1-1"
address = "$BACKEND_ADDRESS:$2"

TOML
}
