# PostgreSQL behind a relay: pgbench, and a million rows that go in and out. Sourced by relay-drill.
# shellcheck shell=bash disable=SC2154

PORTS+=(postgres:5432)
NEEDS+=(postgres:postgresql pgbench:postgresql psql:postgresql)
# Debian keeps PostgreSQL's programs out of the path.
PATH=$PATH:$(printf '%s:' /usr/lib/postgresql/*/bin)
ROWS=1000000

database() { echo "postgresql://postgres@$VIP/postgres"; }

serve_postgres() {
    install -d -o postgres "$WORK/postgres"
    "${AS_POSTGRES[@]}" initdb -D "$WORK/postgres" -A trust >"$WORK/initdb.log"
    echo "host all all 10.77.0.0/24 trust" >>"$WORK/postgres/pg_hba.conf"
    serve postgres "${AS_POSTGRES[@]}" postgres -D "$WORK/postgres" \
        -c listen_addresses="$BACKEND_ADDRESS" -c unix_socket_directories="$WORK/postgres" -c log_connections=on
}

prepare_postgres() {
    ip netns exec hf-client pgbench --initialize --quiet "$(database)" 2>"$WORK/pgbench.log"
    ip netns exec hf-client psql "$(database)" --quiet --command \
        'create table rows (number int, word text) with (autovacuum_enabled = off)'
    paste <(seq "$ROWS") <(head -c $((ROWS * 24)) /dev/urandom | base64 --wrap 32) >"$WORK/rows"
}

# Copies all rows in and out again until the end, each time in a connection of its own.
copy_rows() { # copy_rows DATABASE WORK
    while [ ! -e "$2/stop" ]; do
        psql "$1" --quiet --set ON_ERROR_STOP=1 --command 'truncate rows' \
            --command "\\copy rows from '$2/rows'" --command "\\copy rows to '$2/rows.back'" || return 1
        cmp "$2/rows" "$2/rows.back" || return 1
        echo "there and back"
    done
}

# shellcheck disable=SC2016
use_postgres() {
    export -f copy_rows
    client pgbench pgbench --no-vacuum --client 5 --time "$SECONDS_OF_ALL" "$(database)"
    client copy bash -c 'copy_rows "$@"' - "$(database)" "$WORK"
}

sums() {
    ip netns exec hf-client psql "$(database)" --tuples-only --no-align --command 'select sum(abalance) from pgbench_accounts
        union select sum(bbalance) from pgbench_branches union select sum(tbalance) from pgbench_tellers
        union select sum(delta) from pgbench_history'
}

ask_postgres() {
    check "PostgreSQL: $(awk '/actually/ { print $NF }' "$WORK/pgbench.json") transactions, none failed" \
        grep -q 'failed transactions: 0 ' "$WORK/pgbench.json"
    check "PostgreSQL: the balances of all tables match" test "$(sums | wc -l)" -eq 1
    check "PostgreSQL: $ROWS rows were copied in and out $(wc -l <"$WORK/copy.json") times without changes" test -s "$WORK/copy.json"
    check "PostgreSQL: no errors in the log" lacks 'ERROR|FATAL|PANIC|could not|unexpected' "$WORK/postgres.err"
}
