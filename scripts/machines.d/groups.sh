# The case `groups` of `machines drill`: two groups with forwarding and replay across a power cut. Sourced by machines.
# shellcheck shell=bash

# One VIP per group. The home node of group 0 is `left`.
GROUP_VIPS=("$VIP" 192.0.2.101)
FIRST_HTTP_BACKEND_PORT=8081
BACKUP_HTTP_BACKEND_PORT=8082

case_groups() {
    install_missing python3
    machines_up
    start_http_backend "$BACKUP_HTTP_BACKEND_PORT"
    start_http_backend "$FIRST_HTTP_BACKEND_PORT"
    local first_backend=${SERVERS[-1]}
    CLUSTER_TOML=groups_cluster_toml install_pair e1000 "$(address_of lan e1000e)" "$(address_of link e1000e)"
    prepare
    start_pair
    until_true 60 "each node to be primary for one group" groups_are_home

    start_group_clients
    until_true 20 "all clients to connect" all_clients_are_connected
    sleep 3
    # Group 0 loses its primary, group 1 loses its backup, and both downloads lose their backend.
    cut_power left
    kill "$first_backend"
    until_true 20 "machine 'right' to be primary for both groups" has_roles right primary primary
    until_true 60 "a replayed download in each group" both_downloads_are_replayed

    boot left
    until_true 90 "group 0 to return to machine 'left'" groups_are_home
    touch "$WORK/stop"
    check_group_clients
}

groups_cluster_toml() {
    cat <<END
vip = ["${GROUP_VIPS[0]}/24", "${GROUP_VIPS[1]}/24"]
groups = 2

[[cluster.service]]
name = "forwarded"
kind = "relay"
port = $FORWARD_PORT
pool = "forwarded"

[[cluster.pool]]
name = "forwarded"
forward = true
backend = [{ name = "echo", address = "$CLIENT:$SERVER_PORT" }]

[[cluster.service]]
name = "files"
kind = "relay"
port = $HTTP_PORT
pool = "files"

[[cluster.pool]]
name = "files"
replay = true
# Emulated NICs are slow, and this backend ignores ranges.
replay_pause_ms = 120000
backend = [
    { name = "first", address = "$CLIENT:$FIRST_HTTP_BACKEND_PORT" },
    { name = "backup", address = "$CLIENT:$BACKUP_HTTP_BACKEND_PORT", backup = true },
]
END
}

start_http_backend() { # start_http_backend PORT
    ip netns exec "$CLIENT_SPACE" python3 -m http.server --bind "$CLIENT" --directory "$WORK/www" "$1" >/dev/null 2>&1 &
    SERVERS+=($!)
    until_true 30 "the HTTP backend on port $1 to respond" ip netns exec "$CLIENT_SPACE" curl --fail --head "http://$CLIENT:$1/file"
}

# Each group gets one download that needs replay, one forwarded bulk transfer and five forwarded echo connections.
start_group_clients() {
    local group HOST
    rm -f "$WORK/stop"
    for group in 0 1; do
        # shellcheck disable=SC2034 # read by http_download and probe
        HOST=${GROUP_VIPS[group]}
        http_download "download-$group" file --limit-rate 400K --max-time 600
        probe "bulk-$group" upload-echo "$FORWARD_PORT" --bytes 10000000 --rate 2
        probe "echo-$group" echo "$FORWARD_PORT" --connections 5 --interval 50 --duration 600 --until-file "$WORK/stop"
    done
}

check_group_clients() {
    local group
    collect_clients || die "clients failed: ${FAILED[*]}: $(cat "$WORK/${FAILED[0]}".{json,err})"
    for group in 0 1; do
        same_sha256 "download-$group" "$WORK/www/file" || die "the download through group $group is corrupted"
        say "group $group: all bytes verified; longest pause of a forwarded connection: $(readable_us "$(gap_us "echo-$group")")"
    done
}

has_roles() { # has_roles NODE ROLE…: the node's role in each group
    remote "$1" holdfast status --json | jq -en --arg roles "${*:2}" 'input.groups | map(.role) | join(" ") == $roles'
}

groups_are_home() { has_roles left primary backup && has_roles right backup primary && in_sync; }

connections_match() { # connections_match FILTER: applies a jq filter to the connections on `right`
    remote right holdfast conns --json | jq -en "input | $1"
}

all_clients_are_connected() {
    connections_match 'group_by(.group) | length == 2 and all(.[];
        (map(select(.forwarded)) | length) == 6 and any(.[]; .replay == "covered" and .backend.name == "first"))'
}

both_downloads_are_replayed() {
    connections_match 'map(select(.replay == "replayed" and .backend.name == "backup").group) | sort == [0, 1]'
}
