# node.toml of a machine, as docs/appliance.md has it. Sourced by machines.
# shellcheck shell=bash disable=SC2154

SERVER_PORT=5432 FORWARD_PORT=5433

# The addresses, services and pools of most cases. A case selects another function with CLUSTER_TOML.
default_cluster_toml() {
    cat <<END
vip = ["$VIP/24"]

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
    cat <<END
[cluster]
name = "shop"
secret = "$(printf 'of a test' | sha256sum | cut -d' ' -f1)"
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
