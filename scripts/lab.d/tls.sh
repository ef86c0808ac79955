# The certificates and services of `lab up --tls`. Sourced by scripts/lab.
# shellcheck shell=bash

HTTPS_PORT=443
TLS_ECHO_PORT=7007

has_tls() { [ -e "$LAB_DIR/tls/fullchain.pem" ]; }

# issue NAME DAYS OPENSSL-ARGUMENT…: creates NAME.pem and its key NAME.key.
issue() {
    local file=$LAB_DIR/tls/$1
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days "$2" -config /dev/null "${@:3}" \
        -keyout "$file.key" -out "$file.pem" 2>"$file.log" || die "cannot create $file.pem (see $file.log)"
}

# Creates a root CA, an intermediate CA and the first certificate.
make_certificates() {
    local directory=$LAB_DIR/tls
    local is_ca=(-addext 'basicConstraints = critical, CA:true' -addext 'keyUsage = critical, keyCertSign')
    need_programs openssl:openssl
    mkdir -p "$directory"
    issue ca 365 -subj '/CN=Holdfast lab root' "${is_ca[@]}"
    issue chain 365 -subj '/CN=Holdfast lab intermediate' "${is_ca[@]}" -CA "$directory/ca.pem" -CAkey "$directory/ca.key"
    renew_certificate
}

# Writes fullchain.pem and privkey.pem, as certbot does.
renew_certificate() {
    local directory=$LAB_DIR/tls names=DNS:localhost vip
    for vip in $(vips "$VIP") $(vips "$VIP6"); do names+=", IP:$vip"; done
    issue cert 90 -subj /CN=localhost -addext "subjectAltName = $names" -addext 'extendedKeyUsage = serverAuth' \
        -CA "$directory/chain.pem" -CAkey "$directory/chain.key"
    mv "$directory/cert.key" "$directory/privkey.pem"
    cat "$directory/cert.pem" "$directory/chain.pem" >"$directory/fullchain.pem"
}

command_renew() {
    has_tls || die "renew: this lab has no certificate; run 'lab up --tls' to create one"
    renew_certificate
}

write_tls_services() { # write_tls_services COMMIT-RULE
    cat <<TOML

[[cluster.service]]
name = "https"
commit = "$1"
kind = "http"
port = $HTTPS_PORT
root = "$WWW"
tls_cert_file = "$LAB_DIR/tls/fullchain.pem"
tls_key_file = "$LAB_DIR/tls/privkey.pem"

[[cluster.service]]
name = "tls-echo"
commit = "$1"
kind = "echo"
port = $TLS_ECHO_PORT
tls_cert_file = "$LAB_DIR/tls/fullchain.pem"
tls_key_file = "$LAB_DIR/tls/privkey.pem"
TOML
}

print_tls_env() {
    cat <<ENV
HTTPS_PORT=$HTTPS_PORT
TLS_ECHO_PORT=$TLS_ECHO_PORT
TLS_CA=$LAB_DIR/tls/ca.pem
TLS_CERT=$LAB_DIR/tls/fullchain.pem
TLS_KEY=$LAB_DIR/tls/privkey.pem
ENV
}
