# The steps of `demo --tls`. Sourced by scripts/demo.
# shellcheck shell=bash
# shellcheck disable=SC2154 # await_roles sets primary and survivor.

has_received() { [ "$(bytes_of_lan rx)" -gt "$1" ]; }
has_echoed() { (until_true 30 "the echo of '$1'" grep -qx "$1" "$WORK/session"); }

title "Setting up the lab: nodes a and b, a witness, and a certificate from a temporary CA"
"$LAB" down
"$LAB" up --tls --vdev "$VDEV"
eval "$("$LAB" env)"
head -c 256M /dev/urandom >"$WWW/demo.bin"
"$LAB" start
print_drivers
await_roles

title "Opening a TLS session with openssl, and downloading 256 MiB over HTTPS with curl"
mkfifo "$WORK/lines"
ip netns exec hf-client openssl s_client -quiet -verify_return_error -CAfile "$TLS_CA" -connect "$VIP:$TLS_ECHO_PORT" \
    <"$WORK/lines" >"$WORK/session" 2>"$WORK/openssl.err" &
disown
exec 3>"$WORK/lines"
echo before >&3
has_echoed before
SCHEME=https HTTP_PORT=$HTTPS_PORT http_download curl demo.bin --cacert "$TLS_CA" --max-time "$DEADLINE_S" --limit-rate 30M
until_true 60 "the download to begin" has_received 30000000
"$HOLDFAST" conns -s "$LAB_DIR/$primary.sock"

await_roles
title "Killing the primary, node $primary, with SIGKILL"
"$LAB" kill "$primary"
# The subshell absorbs the SIGPIPE if openssl has exited.
(echo after >&3) || true
until_true 30 "node $survivor to take over" "$LAB" primary
"$HOLDFAST" conns -s "$LAB_DIR/$survivor.sock"

title "Summary"
check "curl exited successfully" collect_clients
check "the SHA-256 of the download matches the original" same_sha256 curl "$WWW/demo.bin"
check "the openssl session continued" has_echoed after
check "node $survivor took over" test "$("$LAB" primary)" = "$survivor"
printf '\n  longest pause seen by curl  %s\n' "$(readable_us "$(gap_us curl)")"
