# `demo --replay`; sourced by it.
# shellcheck shell=bash
. "$REPO/scripts/lab.d/machines.sh"

ask() { "$HOLDFAST" "${@:2}" -s "$LAB_DIR/$1.sock"; }
has_server() { ip netns exec "hf-$1" ss -Hltn 'sport = :8080' | grep -q .; }
has_received() { [ "$(bytes_of_lan rx)" -gt "$1" ]; }
was_replayed() { [ "$(ask "$1" backends --json | jq '.[0].counters.replayed')" -gt 0 ]; }

title "Setting up the lab: machines a and b each run a node and a Python web server as a backend"
"$LAB" down
"$LAB" up --vdev "$VDEV"
eval "$("$LAB" env)"
head -c 256M /dev/urandom >"$WORK/demo.bin"
declare -A server_pid
for node in a b; do
    add_web_port "$node"
    ip netns exec "hf-$node" python3 -m http.server --directory "$WORK" 8080 >"$WORK/$node.err" 2>&1 &
    server_pid[$node]=$!
    disown
    until_true 30 "the backend on machine $node to listen" has_server "$node"
done
LAB_EXTRA=$(replay_pool files 8080 true "$CHECKS") "$LAB" start
print_drivers

title "Downloading 256 MiB with curl"
HTTP_PORT=8080 http_download curl demo.bin --max-time "$DEADLINE_S" --limit-rate 30M
until_true 30 "the download to begin" has_received 30000000
await_roles
lost=$(ask "$primary" conns --json | jq -r '.[0].backend.name')
survivor=$(peer_of "$lost")
# The worst case: the node that serves and the download's server share a machine.
[ "$primary" = "$lost" ] || "$LAB" switchover >/dev/null
ask "$lost" conns

title "Killing machine $lost, which runs both the primary and the backend serving the download"
# The cable goes first, so that the kernel's FIN or RST reaches nobody.
ip -n hf-client link set "web-$lost" nomaster
signal_process "$lost" KILL
kill -KILL "${server_pid[$lost]}"
until_true 30 "the download to resume from the other backend" was_replayed "$survivor"
ask "$survivor" conns
echo
ask "$survivor" backends

title "Summary"
check "curl exited successfully" collect_clients
check "the SHA-256 of the download matches the original" same_sha256 curl "$WORK/demo.bin"
check "the surviving node is the primary" test "$("$LAB" primary)" = "$survivor"
printf '\n  longest pause seen by curl  %s\n' "$(readable_us "$(gap_us curl)")"
