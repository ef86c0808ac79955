# nginx behind a relay: a download and an upload that take all the time. Sourced by relay-drill.
# shellcheck shell=bash disable=SC2154

PORTS+=(nginx:8080)
NEEDS+=(nginx:nginx-light)
FILE_BYTES=$((1024 * 1024 * 1024))

serve_nginx() {
    mkdir -p "$WORK/www/up" "$WORK/bodies"
    chmod 777 "$WORK/www/up" "$WORK/bodies"
    head -c "$FILE_BYTES" /dev/urandom >"$WORK/www/file"
    cat >"$WORK/nginx.conf" <<CONF
daemon off;
pid $WORK/nginx.pid;
error_log $WORK/nginx.errors info;
events {}
http {
    access_log off;
    client_body_temp_path $WORK/bodies;
    client_max_body_size 0;
    server {
        listen 8080;
        root $WORK/www;
        location /up/ { dav_methods PUT; }
    }
}
CONF
    serve nginx nginx -c "$WORK/nginx.conf" -e "$WORK/nginx.errors"
}

prepare_nginx() { :; }

use_nginx() {
    local rate=$((FILE_BYTES / SECONDS_OF_ALL)) url=http://$VIP:8080
    client download curl --silent --show-error --fail --limit-rate "$rate" --output "$WORK/got" "$url/file"
    client upload curl --silent --show-error --fail --limit-rate "$rate" --upload-file "$WORK/www/file" "$url/up/file"
}

ask_nginx() {
    check "nginx: the 1 GiB download is intact" cmp "$WORK/got" "$WORK/www/file"
    check "nginx: the 1 GiB upload is intact" cmp "$WORK/www/up/file" "$WORK/www/file"
    check "nginx: no errors in the log" lacks '\[(warn|error|crit|alert|emerg)\]|reset by peer|prematurely|timed out' "$WORK/nginx.errors"
}
