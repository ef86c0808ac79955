# The yardsticks on the kernel's stack: echo-server and nginx in node a's namespace of the lab,
# so behind the very veth that a node would have, with the same offload settings; sourced, never run.
# shellcheck shell=bash
# shellcheck disable=SC2034 # the other parts use what is set here

WWW=$LAB_DIR/www
KERNEL_ADDRESS=10.77.0.1
KERNEL_ADDRESS6=fd77::1

in_ns() {
    local namespace=hf-$1
    shift
    ip netns exec "$namespace" "$@"
}

# receive_on_server_core NAMESPACE: without RPS, a veth processes each received packet on the sender's core.
receive_on_server_core() { in_ns "$1" sh -c "echo $((1 << SERVER_CORE)) >/sys/class/net/lan0/queues/rx-0/rps_cpus"; }

# serve_from_kernel: the lab with no node, and both servers on the server's core.
serve_from_kernel() {
    "$LAB" up
    in_ns a ip address replace "$KERNEL_ADDRESS/24" dev lan0
    in_ns a sysctl -qw net.ipv6.conf.lan0.disable_ipv6=0 net.ipv6.conf.lan0.accept_ra=0
    in_ns a ip address replace "$KERNEL_ADDRESS6/64" dev lan0 nodad
    # What the client sends is received on the server's core, as a node does it with its own.
    receive_on_server_core a
    prepare_client
    use_cubic a
    spawn echo-server ip netns exec hf-a taskset -c "$SERVER_CORE" "$ECHO_SERVER" --listen "$KERNEL_ADDRESS" \
        --congestion cubic
    spawn echo-server6 ip netns exec hf-a taskset -c "$SERVER_CORE" "$ECHO_SERVER" --listen "$KERNEL_ADDRESS6" \
        --congestion cubic
    write_nginx_config
    spawn nginx ip netns exec hf-a taskset -c "$SERVER_CORE" nginx -c "$WORK/nginx.conf" -e "$WORK/nginx.log"
    for server in echo-server:7 nginx:80; do
        until_true 5 "${server%:*} to listen" listens "${server#*:}"
        must_run "${server%:*}"
    done
    until_true 5 "echo-server6 to listen" listens6 7
    must_run echo-server6
}

listens() { in_ns a ss -4Hltn "sport = :$1" | grep -q .; }
listens6() { in_ns a ss -6Hltn "sport = :$1" | grep -q .; }

# Connections that the client has closed keep their ports for a minute: it needs more than one address has.
CLIENT_SOURCES=10.77.0.150-10.77.0.179
prepare_client() {
    use_cubic client
    for last in {150..179}; do echo "address replace 10.77.0.$last/24 dev lan"; done | ip -netns hf-client -batch -
}

# use_cubic NAMESPACE: selects Holdfast's default congestion control for the subnets that the namespace already has.
# This uses routes, because a namespace's sysctl accepts only the host's net.ipv4.tcp_allowed_congestion_control.
use_cubic() {
    local family
    [ -n "$(in_ns "$1" ip -4 route show)" ] || die "cannot select CUBIC in hf-$1: the namespace has no route"
    for family in -4 -6; do
        in_ns "$1" ip "$family" route show | sed 's/ linkdown//; s/ congctl [^ ]*//; s/.*/route change & congctl cubic/' |
            in_ns "$1" ip "$family" -batch - || die "cannot select CUBIC in hf-$1; try 'modprobe tcp_cubic'"
    done
}

write_nginx_config() {
    cat >"$WORK/nginx.conf" <<CONF
daemon off;
master_process off;
worker_processes 1;
pid $WORK/nginx.pid;
error_log stderr crit;
events { worker_connections 15000; }
http {
    access_log off;
    sendfile on;
    tcp_nodelay on;
    keepalive_requests 1000000000;
    open_file_cache max=100;
    client_body_temp_path $WORK/nginx-body;
    proxy_temp_path $WORK/nginx-proxy;
    fastcgi_temp_path $WORK/nginx-fastcgi;
    uwsgi_temp_path $WORK/nginx-uwsgi;
    scgi_temp_path $WORK/nginx-scgi;
    server {
        listen $KERNEL_ADDRESS:80 backlog=4096;
        root $WWW;
    }
}
CONF
}
