# The drill of two clusters on the same machines, each of which serves at one and follows at the other. Sourced by drill.
# shellcheck shell=bash disable=SC2154

ask_cluster() { # ask_cluster east|west COMMAND…
    local LAB_CLUSTER=$1
    export LAB_CLUSTER
    shift
    "$LAB" "$@"
}
home_of() { if [ "$1" = east ]; then echo a; else echo b; fi; }
serves_both() { [ "$(ask_cluster east primary)$(ask_cluster west primary)" = "$1$1" ]; }
both_in_sync() { ask_cluster east status --json | jq -e .in_sync && ask_cluster west status --json | jq -e .in_sync; }

start_clients_of() { # start_clients_of east|west: clients of that cluster, for a round
    local HOST
    HOST=$(ask_cluster "$1" env | sed -n 's/^VIP=//p')
    probe "$1-echo" echo "$ECHO_PORT" -n 10 --size 64 --interval 10 --duration 60 --until-file "$WORK/stop"
    probe "$1-both" upload-echo "$ECHO_PORT" --bytes 8000000
    http_download "$1-curl" 1m.bin --limit-rate 500K --max-time 60
}

# One line of JSON about a round on standard output.
crosswise_round() {
    local number=$1 killed=a moves=east stays=west ok=true side
    [ $((number % 2)) -eq 1 ] || killed=b moves=west stays=east
    rm -f "$WORK/stop"
    for side in east west; do start_clients_of "$side"; done
    sleep "$(awk -v seed="$RANDOM" 'BEGIN { srand(seed); print 0.5 + rand() }')"
    "$LAB" kill "$killed"
    until_true 15 "the surviving machine to be primary in both clusters" serves_both "$(peer_of "$killed")"
    sleep 1
    touch "$WORK/stop"
    collect_clients || ok=false
    for side in east west; do
        same_sha256 "$side-curl" "$(ask_cluster "$side" env | sed -n 's/^WWW=//p')/1m.bin" || {
            ok=false
            FAILED+=("$side-checksum")
        }
    done
    "$LAB" start "$killed"
    until_true 30 "both clusters to be in sync" both_in_sync
    ask_cluster "$moves" switchover "$(home_of "$moves")" >"$WORK/switchover"
    until_true 30 "both clusters to be in sync" both_in_sync
    jq -nc --argjson round "$number" --arg killed "$killed" --arg failed "${FAILED[*]}" --argjson ok $ok \
        --argjson moved "$(gap_us "$moves-echo")" --argjson stayed "$(gap_us "$stays-echo")" \
        '{round: $round, killed: $killed, ok: $ok, failed: $failed, moved_us: $moved, stayed_us: $stayed}'
}

crosswise_rounds() {
    local number
    # Answers do not wait for the backup then, whose death is all that the other service's clients could notice.
    "$LAB" up --crosswise --commit swfr
    "$LAB" start
    printf '%5s  %-6s  %18s  %18s  %s\n' round killed 'pause (moved)' 'pause (stayed)' result
    : >"$WORK/rounds"
    for number in $(seq "$rounds"); do
        crosswise_round "$number" >"$WORK/round"
        cat "$WORK/round" >>"$WORK/rounds"
        jq -r '[.round, .killed, .moved_us / 1000, .stayed_us / 1000, (if .ok then "ok" else "FAILED: " + .failed end)] | @tsv' \
            "$WORK/round" | awk -F'\t' '{ printf "%5s  %-6s  %15.1f ms  %15.1f ms  %s\n", $1, $2, $3, $4, $5 }'
        jq -e .ok "$WORK/round" >/dev/null || tail -n 3 "$WORK"/*.err >&2 || true
    done
    echo
    jq -rs 'def line(f): map(f / 1000) | sort | "median \(.[length / 2 | floor]) ms, longest \(last) ms";
        "rounds: \(length), passed: \(map(select(.ok)) | length)",
        "longest pause of the service that moved:  " + line(.moved_us),
        "longest pause of the service that stayed: " + line(.stayed_us)' "$WORK/rounds"
    [ -z "$json" ] || jq -s . "$WORK/rounds" >"$json"
    jq -es 'all(.ok)' "$WORK/rounds" >/dev/null
}
