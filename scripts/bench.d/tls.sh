# TLS termination by Holdfast, nginx and HAProxy. This file is sourced by scripts/bench.
# shellcheck shell=bash disable=SC2154 # The variables are shared with the other parts.
#
# All sides use the same certificates, and tls-load offers only TLS 1.3 with X25519 and AES-256-GCM. nginx and HAProxy
# use OpenSSL, whose version is recorded under machine.software. Each side has the same three ports:

TLS_ECDSA=443 # serves files, with an ECDSA P-256 key
TLS_RSA=444   # serves files, with an RSA 2048 key
TLS_RELAY=445 # relays to an nginx without TLS, which shares the server's core

prepare_tls() {
    local certify=(openssl req -x509 -nodes -days 90 -subj /CN=localhost) kind
    "${certify[@]}" -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -keyout "$WORK/ecdsa.key" -out "$WORK/ecdsa.crt"
    "${certify[@]}" -newkey rsa:2048 -keyout "$WORK/rsa.key" -out "$WORK/rsa.crt"
    for kind in ecdsa rsa; do cat "$WORK/$kind".{crt,key} >"$WORK/$kind.pem"; done
    mkdir -p "$WORK/tls-www"
    head -c 64 /dev/urandom >"$WORK/tls-www/small"
    head -c 64M /dev/urandom >"$WORK/tls-www/large"
} 2>"$WORK/openssl.log"

# spawn_nginx NAME NAMESPACE: runs nginx on the server's core, with the blocks on standard input.
spawn_nginx() {
    cat >"$WORK/$1.conf" <<CONF
load_module $STREAM_MODULE;
daemon off;
master_process off;
pid $WORK/$1.pid;
error_log stderr crit;
events { worker_connections 15000; }
$(cat)
CONF
    spawn "$1" ip netns exec "hf-$2" taskset -c "$SERVER_CORE" nginx -c "$WORK/$1.conf" -e "$WORK/$1.log"
}

NGINX_FILES='access_log off; sendfile on; keepalive_requests 1000000000; open_file_cache max=100;'

has_listeners() { [ "$(in_ns "$1" ss -4Hltn | wc -l)" -eq "$2" ]; } # has_listeners NAMESPACE COUNT

serve_tls_backend() {
    use_cubic backend
    in_ns backend sh -c "echo $((1 << SERVER_CORE)) >/sys/class/net/lan0/queues/rx-0/rps_cpus"
    spawn_nginx nginx-backend backend <<<"http { $NGINX_FILES server { listen $BACKEND_ADDRESS:80; root $WORK/tls-www; } }"
    until_true 5 "the backend to listen (see $WORK/nginx-backend.log)" has_listeners backend 1
}

stage_tls_pair() {
    prepare_tls
    local -x LAB_BACKEND=yes LAB_LINK_MTU=9000 LAB_REGISTER=raft LAB_EXTRA="
[[cluster.service]]
name = 'ecdsa'
kind = 'http'
port = $TLS_ECDSA
root = '$WORK/tls-www'
tls_cert_file = '$WORK/ecdsa.pem'

[[cluster.service]]
name = 'rsa'
kind = 'http'
port = $TLS_RSA
root = '$WORK/tls-www'
tls_cert_file = '$WORK/rsa.pem'

[[cluster.service]]
name = 'relay'
kind = 'relay'
port = $TLS_RELAY
pool = 'files'
tls_cert_file = '$WORK/ecdsa.pem'

[[cluster.pool]]
name = 'files'
backend = [{ name = 'nginx', address = '$BACKEND_ADDRESS:80' }]"
    serve_in_lab af_packet 'a b' 20000 "$CALM_MS"
    # The peers have one core for everything, so the handshake thread must share the poll loop's.
    local pid
    read -r pid _ <"$LAB_DIR/a.pid"
    taskset -apc "$SERVER_CORE" "$pid" >/dev/null
    serve_tls_backend
}

stage_tls_proxies() {
    prepare_tls
    prepare_proxy_host
    serve_tls_backend
    local ecdsa="ssl_certificate $WORK/ecdsa.pem; ssl_certificate_key $WORK/ecdsa.pem;"
    local rsa="ssl_certificate $WORK/rsa.pem; ssl_certificate_key $WORK/rsa.pem;"
    spawn_nginx nginx-tls a <<CONF
http {
    $NGINX_FILES
    ssl_protocols TLSv1.3;
    root $WORK/tls-www;
    server { listen $NGINX_ADDRESS:$TLS_ECDSA ssl backlog=4096; $ecdsa }
    server { listen $NGINX_ADDRESS:$TLS_RSA ssl backlog=4096; $rsa }
}
stream {
    proxy_buffer_size $PROXY_BUFFER_BYTES;
    server { listen $NGINX_ADDRESS:$TLS_RELAY ssl; ssl_protocols TLSv1.3; $ecdsa proxy_pass $BACKEND_ADDRESS:80; }
}
CONF
    # HAProxy can serve only a file that fits in one buffer, so it has no counterpart to the download from a file.
    # It cannot splice TLS traffic, so it gets the same buffer size as nginx.
    cat >"$WORK/haproxy-tls.cfg" <<CONF
global
    nbthread 1
    maxconn 8000
    tune.bufsize $PROXY_BUFFER_BYTES
defaults
    timeout connect 5s
    timeout client 1h
    timeout server 1h
frontend files
    mode http
    bind $HAPROXY_ADDRESS:$TLS_ECDSA ssl crt $WORK/ecdsa.pem
    bind $HAPROXY_ADDRESS:$TLS_RSA ssl crt $WORK/rsa.pem
    http-request return status 200 content-type application/octet-stream file $WORK/tls-www/small
listen relay
    bind $HAPROXY_ADDRESS:$TLS_RELAY ssl crt $WORK/ecdsa.pem
    server nginx $BACKEND_ADDRESS:80
CONF
    spawn haproxy ip netns exec hf-a taskset -c "$SERVER_CORE" haproxy -db -f "$WORK/haproxy-tls.cfg"
    until_true 5 "both proxies to listen (see $WORK/*.log)" has_listeners a 6
}

tls_load() { # tls_load MODE TARGET PATH CONNECTIONS
    [ -x "$BIN/tls-load" ] || die "cannot find $BIN/tls-load; run 'scripts/setup --all' first"
    timeout --foreground "$PATIENCE_S" ip netns exec hf-client taskset -c "$CLIENT_CORE" "$BIN/tls-load" "$1" "$2" "$3" \
        --connections "$4" --seconds "$SECONDS_EACH"
}
tls_ecdsa() { tls_load handshakes "$1:$TLS_ECDSA" /small 32; }
tls_rsa() { tls_load handshakes "$1:$TLS_RSA" /small 32; }
tls_rpc() { tls_load requests "$1:$TLS_ECDSA" /small 64; }
tls_down() { tls_load download "$1:$TLS_ECDSA" /large 1; }
tls_relay() { tls_load download "$1:$TLS_RELAY" /large 1; }

measure_tls_pair_ecdsa() { while_in_sync "$LAB_DIR" tls_ecdsa "$VIP"; }
measure_tls_pair_rsa() { while_in_sync "$LAB_DIR" tls_rsa "$VIP"; }
measure_tls_pair_rpc() { while_in_sync "$LAB_DIR" tls_rpc "$VIP"; }
measure_tls_pair_down() { while_in_sync "$LAB_DIR" tls_down "$VIP"; }
measure_tls_pair_relay() { while_in_sync "$LAB_DIR" tls_relay "$VIP"; }
measure_tls_nginx_ecdsa() { tls_ecdsa "$NGINX_ADDRESS"; }
measure_tls_nginx_rsa() { tls_rsa "$NGINX_ADDRESS"; }
measure_tls_nginx_rpc() { tls_rpc "$NGINX_ADDRESS"; }
measure_tls_nginx_down() { tls_down "$NGINX_ADDRESS"; }
measure_tls_nginx_relay() { tls_relay "$NGINX_ADDRESS"; }
measure_tls_haproxy_ecdsa() { tls_ecdsa "$HAPROXY_ADDRESS"; }
measure_tls_haproxy_rsa() { tls_rsa "$HAPROXY_ADDRESS"; }
measure_tls_haproxy_rpc() { tls_rpc "$HAPROXY_ADDRESS"; }
measure_tls_haproxy_relay() { tls_relay "$HAPROXY_ADDRESS"; }
