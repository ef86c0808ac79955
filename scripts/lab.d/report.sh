# Starts the pair and the backend that scripts/report measures. Each start function adds to generator_options.
# shellcheck shell=bash

# A service's port is one of these numbers plus the port of its backend.
FORWARDED=1000 RELAYED=2000 ROUTED=3000
GENERATOR_ADDRESS=10.77.0.11
# A closed forwarded connection keeps its entry for a second.
export LAB_CONNECTIONS=${LAB_CONNECTIONS:-200000}

# ports_of BASE: prints the ports for --service.
ports_of() { echo "$(($1 + ECHO_PORT)),$(($1 + DISCARD_PORT)),$(($1 + STREAM_PORT))"; }

# print_services ADDRESS: prints a forwarded and a relayed service for each port of the backend, and a routed one for
# its echo port. That reads each client's first bytes, finds no server name in them, and binds the connection late.
print_services() {
    local base port name forward
    for base in $FORWARDED $RELAYED; do
        for port in "$ECHO_PORT" "$DISCARD_PORT" "$STREAM_PORT"; do
            name=relayed-$port forward=false
            [ "$base" != $FORWARDED ] || name=forwarded-$port forward=true
            cat <<TOML
[[cluster.service]]
name = "$name"
kind = "relay"
port = $((base + port))
pool = "$name"

[[cluster.pool]]
name = "$name"
forward = $forward
backend = [{ name = "backend", address = "$1:$port" }]

TOML
        done
    done

    cat <<TOML
[[cluster.service]]
name = "routed-$ECHO_PORT"
kind = "relay"
port = $((ROUTED + ECHO_PORT))
pool = "forwarded-$ECHO_PORT"
route = [{ server_name = ["relayed.example.org"], pool = "relayed-$ECHO_PORT" }]
TOML
}

backend_listens() { [ -n "$(lab exec backend ss -Hltn "sport = :$STREAM_PORT")" ]; }

start_over_kernel() {
    # Like the nodes, the backend gets a session of its own. 'lab down' ends it.
    setsid --fork lab exec backend nice -n -20 holdfast-perf serve >"$LAB_DIR/backend.log" 2>&1 </dev/null
    until_true 10 "the backend to listen (see $LAB_DIR/backend.log)" backend_listens
    # A few seconds of new connections would otherwise leave all source ports in TIME-WAIT.
    lab exec client sysctl -qw net.ipv4.tcp_tw_reuse=1

    # The restart between the failovers writes the node's file again.
    LAB_EXTRA=$(print_services "$BACKEND_ADDRESS")$'\n'${LAB_EXTRA:-}
    export LAB_EXTRA
    lab start
    # A run that begins right after a node has rejoined can start with long stalls.
    # shellcheck disable=SC2016
    generator_options+=(--kernel --kill 'lab kill $(lab primary)' --restart 'lab start && sleep 3')
}

# The generator is also the backend, because a memif has only two ends. For the same reason, it cannot reach node b.
start_over_memif() {
    local cores primary=own backup=own generator=own
    cores=$(nproc)
    # A poll loop spins if it has a core to itself. A backup on the generator's core polls rarely, because each wake-up
    # slows the generator down.
    [ "$cores" -ge 3 ] || backup=rest generator=share
    [ "$cores" -ge 2 ] || primary=share
    write_idle $primary "$LAB_DIR/a.profile.toml"
    write_idle $backup "$LAB_DIR/b.profile.toml"
    write_idle $generator "$LAB_DIR/generator.profile.toml"

    LAB_EXTRA=$(print_services $GENERATOR_ADDRESS)$'\n'${LAB_EXTRA:-} LAB_DETECTION_MS=${LAB_DETECTION_MS:-200} lab start
    generator_options+=(
        --profile memif --device "role=client,socket=$LAB_DIR/lan-a.memif" --profile-file "$LAB_DIR/generator.profile.toml"
        --core $((cores < 3 ? cores - 1 : 2)) --address "$GENERATOR_ADDRESS/24" --sources 10.77.0.110-10.77.0.140
        --echo-port "$ECHO_PORT" --discard-port "$DISCARD_PORT" --stream-port "$STREAM_PORT"
        --packets $((FORWARDED + ECHO_PORT)) --file-prefix holdfast-lab-generator
        --note "The generator is also the backend. There is no failover, because a memif connects it only to node a."
    )
    [ $backup = own ] || generator_options+=(
        --note "The latency is mostly sleep: the backup shares the generator's core, so it polls only every 100 µs."
        --note "A relayed request waits 'in the gate' for it twice. With three cores, every poll loop spins."
    )
}
