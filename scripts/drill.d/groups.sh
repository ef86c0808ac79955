# The drill of two groups on two nodes, which die in turn under clients that stay to the end. Sourced by drill.
# shellcheck shell=bash disable=SC2154,SC2034

RELAY_PORT=1007 FORWARD_PORT=1008
# Of each kind of client. By hash, all fall into one group once in eight million runs.
GROUP_CONNECTIONS=24
# Shorter pauses count as none.
SHORTEST_PAUSE_MS=5

start_group_lab() { # start_group_lab WAY
    local by=hash ingress=switch
    case $1 in address) by=address ;; flood) ingress=flood ;; esac
    "$LAB" down
    "$LAB" up --groups 2 --group-by $by --ingress $ingress --register "$register" --backend
    eval "$("$LAB" env)"
    serve relayed-server "$BIN/echo-server" --listen "$BACKEND_ADDRESS" --echo $RELAY_PORT
    serve forwarded-server "$BIN/echo-server" --listen "$BACKEND_ADDRESS" --echo $FORWARD_PORT --discard 1009 --stream 1019
    await_server relayed-server $RELAY_PORT
    await_server forwarded-server $FORWARD_PORT
    LAB_EXTRA=$(relay_to relay $RELAY_PORT && FORWARD=true relay_to forward $FORWARD_PORT)
    export LAB_EXTRA LAB_HOME_AFTER_S=1
    "$LAB" start
    until_true 30 "both groups to be on their home nodes" groups_at_home
}
groups_at_home() { "$LAB" status --json | jq -e '.in_sync and .primaries == ["a", "b"]'; }
serves_groups_alone() {
    "$HOLDFAST" status --json -s "$LAB_DIR/$1.sock" | jq -en 'input.groups | all(.role == "primary" and (.in_sync | not))'
}

start_group_clients() {
    local HOST hosts
    IFS=, read -ra hosts <<<"$VIPS"
    local how=(-n $((GROUP_CONNECTIONS / ${#hosts[@]})) --list-gaps "$SHORTEST_PAUSE_MS"
        --duration "$FOREVER_S" --until-file "$WORK/stop-first")
    rm -f "$WORK/stop-first" "$WORK"/group-*
    for HOST in "${hosts[@]}"; do
        probe "group-echo-$HOST" echo "$ECHO_PORT" --interval 20 "${how[@]}"
        probe "group-relay-$HOST" echo $RELAY_PORT --interval 20 "${how[@]}"
        probe "group-forward-$HOST" echo $FORWARD_PORT --interval 20 "${how[@]}"
        probe "group-download-$HOST" download "$STREAM_PORT" --endless --rate 1 "${how[@]}"
    done
    FIRST=("${CLIENTS[@]}")
    CLIENTS=()
    until_true 10 "connections of each kind in both groups" note_connections
}
# Only the nodes know a connection's group.
note_connections() {
    "$HOLDFAST" conns --json -s "$LAB_DIR/a.sock" >"$WORK/connections" &&
        jq -e "length >= 4 * $GROUP_CONNECTIONS and (map([.service, .group]) | unique | length) == 8" "$WORK/connections"
}

# gate_opened_us NODE GROUP: when it last began to serve that group without a backup, in Unix time. Lines are written a
# little after their events, so the promptest one relates the two clocks.
gate_opened_us() {
    jq -Rn --arg group "$2" '[inputs | {line: .} + capture("^(?<time>[^.]+)[.](?<us>[0-9]{6})Z.* at_us=(?<at>[0-9]+)") | .at |= tonumber]
        | (map((.time + "Z" | fromdate) * 1e6 + (.us | tonumber) - .at) | min) as $zero
        | map(select(.line | contains("\"gate_opened\"") and contains(" group=" + $group)) | .at + $zero) | last' "$LAB_DIR/$1.log"
}

# One line of JSON with the moments of a round on standard output.
group_round() {
    local number=$1 killed=a moves=0 survivor killed_us restarted_us opened_us
    [ $((number % 2)) -eq 1 ] || killed=b moves=1
    survivor=$(peer_of $killed)
    sleep "0.$((100 + RANDOM % 100))"
    # A busy machine may have held a backup up, so that it is none just now.
    until_true 30 "both groups to be on their home nodes" groups_at_home
    killed_us=${EPOCHREALTIME/[.,]/}
    signal_process $killed KILL
    sleep 0.4 # asking at once would take the clients' core
    until_true 15 "node $survivor to be primary for both groups" serves_groups_alone "$survivor"
    opened_us=$(gate_opened_us "$survivor" $((1 - moves)))
    "$LAB" kill $killed
    restarted_us=${EPOCHREALTIME/[.,]/}
    "$LAB" start $killed
    sleep 0.7
    until_true 30 "group $moves to return to its home node" groups_at_home
    printf '{"round": %s, "killed": "%s", "moves": %s, "killed_us": %s, "opened_us": %s, "restarted_us": %s, "home_us": %s}\n' \
        "$number" $killed $moves "$killed_us" "$opened_us" "$restarted_us" "${EPOCHREALTIME/[.,]/}"
}

group_way() { # group_way WAY
    local number ok=true
    start_group_lab "$1"
    start_group_clients
    : >"$WORK/moments"
    for number in $(seq "$rounds"); do
        say "$1: round $number of $rounds"
        group_round "$number" >>"$WORK/moments"
        [ -z "$(lost_clients)" ] || { ok=false && break; }
    done
    end_first_clients || ok=false
    [ $ok = true ] || show_logs
    jq -cs -L "$REPO/scripts/drill.d" --arg way "$1" --argjson ok $ok --slurpfile moments "$WORK/moments" \
        --slurpfile listed "$WORK/connections" 'include "groups"; {way: $way, ok: $ok} + judge($moments; $listed[0])' \
        "$WORK"/group-*.json | tee -a "$WORK/ways" | jq -r -L "$REPO/scripts/drill.d" 'include "groups"; report'
}

group_rounds() {
    local each ways=$way
    [ "$way" != all ] || ways='address flood switch'
    for each in $ways; do
        group_way "$each"
        [ -z "$json" ] || jq -s . "$WORK/ways" >"$json"
    done
    jq -es 'all(.ok)' "$WORK/ways" >/dev/null
}
