# Redis behind a relay: connections that count, and many that are silent until the end. Sourced by relay-drill.
# shellcheck shell=bash disable=SC2154,SC2034

PORTS+=("redis:$REDIS_PORT")
NEEDS+=(redis-check-rdb:redis-tools)
COUNTERS=10
WATCHERS=1000

redis() { ip netns exec hf-backend redis-cli -h "$BACKEND_ADDRESS" "$@"; }

prepare_redis() { :; }

# One process holds all connections, says on each what it waits for, and prints what it is told at last.
watch() { # watch HOST PORT COUNT
    local number connection connections=() line
    ulimit -n $(($3 + 100))
    for ((number = 0; number < $3; number++)); do
        exec {connection}<>"/dev/tcp/$1/$2"
        connections+=("$connection")
        printf 'SUBSCRIBE news\r\n' >&"$connection"
    done
    for connection in "${connections[@]}"; do
        while IFS= read -r -u "$connection" line; do
            [ "$line" != $'good\r' ] || break
        done
        echo "${line%$'\r'}"
    done
}

# shellcheck disable=SC2016
use_redis() {
    local number
    export -f watch
    client watchers bash -c 'watch "$@"' - "$VIP" "$REDIS_PORT" "$WATCHERS"
    # They would outlast all others.
    WATCHING=("${CLIENTS[@]: -1}")
    unset 'CLIENTS[-1]'
    until_true 30 "$WATCHERS subscribers to connect" all_watch
    for number in $(seq "$COUNTERS"); do
        client "counter-$number" bash -c 'while [ ! -e "$1/stop" ]; do echo "INCR $2"; sleep 0.01; done |
            redis-cli -h "$3"' - "$WORK" "counter-$number" "$VIP"
    done
}
all_watch() { [ "$(redis PUBSUB NUMSUB news | tail -n 1)" = "$WATCHERS" ]; }

counted() {
    local number
    for number in $(seq "$COUNTERS"); do
        awk '$1 != NR { exit 1 } END { exit NR < 100 }' "$WORK/counter-$number.json" || return 1
    done
}
all_told() { [ "$(grep -cx good "$WORK/watchers.json")" -eq "$WATCHERS" ]; }
watchers_told() (until_true 10 "the subscribers to receive the final message" all_told)

ask_redis() {
    redis PUBLISH news good >"$WORK/told"
    check "Redis: $(cat "$WORK"/counter-*.json | wc -l) counter replies, all consecutive" counted
    check "Redis: $WATCHERS idle subscribers received the final message" watchers_told
    check "Redis: no error replies or rejected connections" test "$(redis INFO stats | grep -cE '^(total_error_replies|rejected_connections):0')" -eq 2
}
