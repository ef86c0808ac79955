# node.toml of a machine, derived from the file that `holdfast init` writes for an appliance. Sourced by machines.
# shellcheck shell=bash disable=SC2154

. "$REPO/scripts/config.sh"

SERVER_PORT=5432 FORWARD_PORT=5433

# The services and pools of most cases. CLUSTER_TOML selects another function, which may first print keys of [cluster].
default_cluster_toml() {
    cat <<END
[[cluster.service]]
name = "echo"
kind = "echo"
port = 7

[[cluster.service]]
name = "web"
kind = "http"
port = $HTTP_PORT
root = "/srv/www"

[[cluster.service]]
name = "db"
kind = "relay"
port = $SERVER_PORT
pool = "postgres"

[[cluster.pool]]
name = "postgres"
forward = false
check = "connect"

[[cluster.pool.backend]]
name = "pg1"
address = "$CLIENT:$SERVER_PORT"

[[cluster.service]]
name = "forwarded"
kind = "relay"
port = $FORWARD_PORT
pool = "forwarded"

[[cluster.pool]]
name = "forwarded"
forward = true
backend = [{ name = "pg1", address = "$CLIENT:$SERVER_PORT" }]
END
}

# node_toml NODE PROFILE LAN-DEVICE LINK-DEVICE
node_toml() {
    local own other peer=right
    own=$(number "$1") other=$((3 - own))
    [ "$1" = left ] || peer=left
    # Both machines need the same secret.
    [ -s "$WORK/init.toml" ] ||
        init_file 10.79.0.1/24 --lan lan0 --link link0 --vip "$VIP/24" --address 192.0.2.11 --peer 192.0.2.12 >"$WORK/init.toml"
    derive_config "$WORK/init.toml" <<END
[cluster]
# Two emulated machines share the processors of one.
detection_timeout_ms = 1000
$("${CLUSTER_TOML:-default_cluster_toml}")

[node]
name = "$1"
profile = "$2"
profile_file = "profile.toml"
cores = [1]
home_after_s = 5

[node.lan]
device = "$3"
address = "192.0.2.1$own/24"

[node.link]
device = "$4"
address = "10.78.0.$own/24"

[peer]
name = "$peer"
lan = "192.0.2.1$other"
link = "10.78.0.$other"
END
}
