# Routing by TLS server name, in Holdfast, nginx and HAProxy. This file is sourced by scripts/bench.
# shellcheck shell=bash disable=SC2034,SC2153,SC2154 # The variables are shared with the other parts.
#
# No side decrypts. The backend is an nginx with TLS, and only the route for tls-load's server name leads to it.

SERVER_NAME=localhost

serve_named_backend() {
    prepare_tls
    use_cubic backend
    receive_on_server_core backend
    spawn_nginx nginx-backend backend <<CONF
http {
    $NGINX_FILES
    server {
        listen $BACKEND_ADDRESS:$TLS_ECDSA ssl backlog=4096;
        ssl_protocols TLSv1.3;
        ssl_certificate $WORK/ecdsa.pem;
        ssl_certificate_key $WORK/ecdsa.pem;
        root $WORK/tls-www;
    }
}
CONF
    until_true 5 "the backend to listen (see $WORK/nginx-backend.log)" has_listeners backend 1
}

# serve_routes DEVICE FORWARD
serve_routes() {
    local -x LAB_BACKEND=yes LAB_LINK_MTU=9000 LAB_EXTRA="
[[cluster.service]]
name = 'names'
kind = 'relay'
port = $TLS_ECDSA
route = [{ server_name = ['$SERVER_NAME'], pool = 'site' }]

[[cluster.pool]]
name = 'site'
forward = $2
backend = [{ name = 'nginx', address = '$BACKEND_ADDRESS:$TLS_ECDSA' }]"
    serve_in_lab "$1" 'a b' 20000 "$CALM_MS"
    serve_named_backend
}

stage_named_socket() { serve_routes af_packet true; }
stage_named_host() {
    serve_routes host true
    receive_on_server_core a
    need_fast_path
}
stage_named_relay() {
    serve_routes host false
    receive_on_server_core a
}

stage_named_proxies() {
    prepare_proxy_host
    serve_named_backend
    spawn_nginx nginx-names a <<CONF
stream {
    proxy_buffer_size $PROXY_BUFFER_BYTES;
    upstream site { server $BACKEND_ADDRESS:$TLS_ECDSA; }
    map \$ssl_preread_server_name \$pool { $SERVER_NAME site; }
    server { listen $NGINX_ADDRESS:$TLS_ECDSA backlog=4096; ssl_preread on; proxy_pass \$pool; }
}
CONF
    cat >"$WORK/haproxy-names.cfg" <<CONF
$HAPROXY_TUNING
frontend names
    bind $HAPROXY_ADDRESS:$TLS_ECDSA
    tcp-request inspect-delay 5s
    tcp-request content accept if { req.ssl_hello_type 1 }
    use_backend site if { req.ssl_sni -i $SERVER_NAME }
backend site
    server nginx $BACKEND_ADDRESS:$TLS_ECDSA
CONF
    spawn haproxy ip netns exec hf-a taskset -c "$SERVER_CORE" haproxy -db -f "$WORK/haproxy-names.cfg"
    until_true 5 "both proxies to listen (see $WORK/*.log)" has_listeners a 2
}

load_named_pair() { while_in_sync "$LAB_DIR" "tls_$1" "$VIP"; }
load_named_nginx() { "tls_$1" "$NGINX_ADDRESS"; }
load_named_haproxy() { "tls_$1" "$HAPROXY_ADDRESS"; }

family named_socket load_named_pair 'rpc down ecdsa' 'Holdfast pair, routing by server name, late binding'
family named_host load_named_pair 'rpc down ecdsa' 'Holdfast pair in host mode, routing by server name, late binding'
family named_relay load_named_pair 'rpc down ecdsa' 'Holdfast pair in host mode, routing by server name, relay'
STAGE=named_proxies family named_nginx load_named_nginx 'rpc down ecdsa' 'nginx, routing by server name'
STAGE=named_proxies family named_haproxy load_named_haproxy 'rpc down ecdsa' 'HAProxy, routing by server name'
