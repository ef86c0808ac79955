# The servers behind the recipes. The drill sources this file after lib.sh. It calls need_NAME before it creates a lab, and
# the other functions on the lab's backend host, in the scratch directory. Server N has the address 10.77.0.2N.
# shellcheck shell=bash

KUBERNETES_VERSION=1.34.3
KUBERNETES=$TARGET/tools/kubernetes
PATH=$PATH:$KUBERNETES/bin

serve() { # serve NAME COMMAND…: runs until the lab is removed
    "${@:2}" >"$1.err" 2>&1 </dev/null &
    echo $! >"$1.pid"
}

# await WHAT COMMAND…: polls slowly, because the clients are expensive to start.
await() { until_true 180 "$1" after_pause "${@:2}"; }
after_pause() { sleep 0.3 && "$@"; }
prints() { [[ $("${@:2}") == *"$1"* ]]; } # prints TEXT COMMAND…

need_module() { /usr/bin/python3 -c "import $1" 2>/dev/null || die "a Python module is missing; run 'apt install python3-$1'"; }
install_secret() { install -m 400 -o nobody /dev/stdin "$LAB_DIR/$1"; }
certificate() { openssl req -x509 -config /dev/null -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes "$@"; }

localize() { sed -E "s/192\.0\.2\.1([12])\b/10.77.0.\1/g; s/192\.0\.2\./10.77.0./g; s|/etc/holdfast(-checks)?|$LAB_DIR|g" "$1"; }

# install_recipe NAME: installs the shipped files, with a secret and with the lab's addresses and paths.
install_recipe() {
    for n in 1 2 3; do ip address add "10.77.0.2$n/24" dev lan0; done
    for check in "$REPO"/docs/recipes/checks/*; do localize "$check" | install -D /dev/stdin "$LAB_DIR/checks/${check##*/}"; done
    localize "$REPO/docs/recipes/$1.toml" | sed "s/REPLACE-WITH-64-HEX-DIGITS/$(openssl rand -hex 32)/" >a.toml
    sed 's/^\[node\]/[peer]/; t; s/^\[peer\]/[node]/' a.toml >b.toml
    printf '[witness]\nname = "witness"\n' >w.toml
    sed -n '/^\[cluster\]/,/^secret/p; /^\[register\]/,$p' a.toml >>w.toml
    for voter in a b w; do
        sed -e "/^\[register\]/a folder = '$LAB_DIR/$voter.register'" -e "/^\[node\]/a check_directory = '$LAB_DIR/checks'" \
            "$voter.toml" >"$LAB_DIR/$voter.custom.toml"
        [ "$voter" = w ] || printf '[admin]\nsocket = "%s"\n' "$LAB_DIR/$voter.sock" >>"$LAB_DIR/$voter.custom.toml"
    done
}

start_etcd() {
    serve etcd "$ETCD" --data-dir etcd.data --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379
    await etcd curl -f http://127.0.0.1:2379/health
}

# --- Patroni ------------------------------------------------------------------------------------

postgres_directory() { printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -n 1; }

need_patroni() {
    need_programs patroni:patroni "$(postgres_directory)/postgres:postgresql" "$ETCD:etcd-server"
    need_module etcd
}

start_patroni() {
    start_etcd
    install -do postgres pg
    for n in 1 2 3; do
        cat >"pg$n.yml" <<YAML
scope: drill
name: pg$n
etcd3: { host: "127.0.0.1:2379" }
restapi: { listen: "10.77.0.2$n:8008", connect_address: "10.77.0.2$n:8008" }
watchdog: { mode: "off" }
bootstrap:
  dcs: { ttl: 20, loop_wait: 2, retry_timeout: 8 }
  initdb: [no-sync, { locale: C }]
postgresql:
  listen: 10.77.0.2$n:5432
  connect_address: 10.77.0.2$n:5432
  bin_dir: $(postgres_directory)
  data_dir: $WORK/pg/$n
  pgpass: $WORK/pg/$n.pgpass
  basebackup: [no-sync, { checkpoint: fast }]
  authentication: { superuser: { username: postgres }, replication: { username: replicator, password: drill } }
  pg_hba: [host all all 10.77.0.0/24 trust, host replication all 10.77.0.0/24 trust]
  parameters: { fsync: "off", shared_buffers: 16MB, unix_socket_directories: "", dynamic_shared_memory_type: sysv }
YAML
        # The IPC namespace frees the shared memory of a server that is killed.
        serve "pg$n" unshare --ipc setpriv --reuid postgres --regid postgres --clear-groups --reset-env patroni "pg$n.yml"
        [ "$n" != 1 ] || await "the primary" curl -f http://10.77.0.21:8008/primary
    done
    psql -h 10.77.0.21 -U postgres -c 'CREATE TABLE writes (id serial)'
    await_replicas 2 3
}

await_replicas() { for n in "$@"; do await "pg$n to be a replica" curl -f "http://10.77.0.2$n:8008/replica?lag=1MB"; done; }

# --- Galera -------------------------------------------------------------------------------------

need_galera() {
    need_programs galera_new_cluster:mariadb-server mariadb:mariadb-client rsync:rsync
    need_module pymysql
}

sql() { mariadb --no-defaults --socket "$WORK/db/$1.sock" -Ne "$2"; } # sql N STATEMENTS
await_synced() { await "db$1 to be synced" prints Synced sql "$1" "SHOW STATUS LIKE 'wsrep_local_state_comment'"; }

start_galera() {
    local seed=
    install -do mysql db db/{1,2,3}
    for n in 1 2 3; do
        cat >"db$n.cnf" <<INI
[mysqld]
user = mysql
datadir = $WORK/db/$n
socket = $WORK/db/$n.sock
bind_address = 10.77.0.2$n
skip_name_resolve
binlog_format = ROW
innodb_autoinc_lock_mode = 2
innodb_buffer_pool_size = 32M
innodb_log_file_size = 8M
innodb_flush_log_at_trx_commit = 0
wsrep_provider = /usr/lib/galera/libgalera_smm.so
wsrep_provider_options = "gmcast.listen_addr=tcp://10.77.0.2$n:4567;gcache.size=8M"
wsrep_cluster_address = gcomm://$seed
wsrep_node_name = db$n
wsrep_node_address = 10.77.0.2$n
INI
        [ -n "$seed" ] || mariadb-install-db --defaults-file="$WORK/db1.cnf" --skip-test-db
        serve "db$n" mariadbd --defaults-file="$WORK/db$n.cnf" --wsrep-on
        await_synced "$n"
        seed=10.77.0.21
    done
    for n in 1 2; do await_synced "$n"; done
    sql 1 "CREATE USER holdfast@'10.77.0.1' IDENTIFIED BY 'check', holdfast@'10.77.0.2' IDENTIFIED BY 'check';
        CREATE DATABASE app; CREATE TABLE app.writes (id SERIAL PRIMARY KEY); CREATE USER app@'$VIP'; GRANT ALL ON app.* TO app@'$VIP'"
    printf '[client]\nuser = holdfast\npassword = check\n' | install_secret galera.cnf
}

# --- Redis --------------------------------------------------------------------------------------

need_redis() {
    need_programs redis-check-rdb:redis-tools
    need_module redis
}

# The package redis-tools has the server under another name, and the program selects its mode by name.
redis_as() { exec -a "$1" redis-check-rdb "$WORK/$2"; }
sentinel() { REDISCLI_AUTH=app redis-cli -h "10.77.0.2$1" -p 26379 "${@:2}"; } # sentinel N COMMAND…
await_replication() { for n in "$@"; do REDISCLI_AUTH=app await "redis$n to replicate" prints connected redis-cli -h "10.77.0.2$n" ROLE; done; }

start_redis() {
    for n in 1 2 3; do
        printf '%s\n' "bind 10.77.0.2$n" "bind-source-addr 10.77.0.2$n" 'requirepass app' | tee "sentinel$n.conf" >"redis$n.conf"
        printf '%s\n' 'masterauth app' 'save ""' "dbfilename $n.rdb" 'repl-diskless-sync-delay 0' "replica-priority $n" \
            'user holdfast on >check +role' >>"redis$n.conf"
        printf '%s\n' 'sentinel monitor mymaster 10.77.0.21 6379 2' 'sentinel auth-pass mymaster app' \
            'sentinel down-after-milliseconds mymaster 3000' 'sentinel failover-timeout mymaster 10000' \
            'user holdfast on >check +sentinel|get-master-addr-by-name' >>"sentinel$n.conf"
        [ "$n" = 1 ] || echo 'replicaof 10.77.0.21 6379' >>"redis$n.conf"
        serve "redis$n" redis_as redis-server "redis$n.conf"
    done
    await_replication 2 3
    for n in 1 2 3; do serve "sentinel$n" redis_as redis-sentinel "sentinel$n.conf"; done
    for n in 1 2 3; do await "Sentinel $n to find the others" prints slaves=2,sentinels=3 sentinel "$n" INFO; done
    echo check | install_secret redis.password
}

# --- Kubernetes ---------------------------------------------------------------------------------

need_kubernetes() {
    need_programs "$ETCD:etcd-server"
    ! hash kube-apiserver kubectl 2>/dev/null || return 0
    command -v micromamba >/dev/null ||
        die "cannot find kube-apiserver and kubectl; put them on PATH, or install micromamba to get them from conda-forge"
    say "installing: Kubernetes $KUBERNETES_VERSION"
    micromamba create --quiet --yes --prefix "$KUBERNETES" --override-channels --channel conda-forge \
        kubernetes-{server,client}="$KUBERNETES_VERSION"
}

kube() { KUBECACHEDIR=$WORK/kube-cache kubectl --kubeconfig "$WORK/kubeconfig" "$@"; }

start_kubernetes() {
    local ca=$LAB_DIR/kubernetes-ca.crt
    start_etcd
    certificate -subj /CN=kubernetes -addext basicConstraints=critical,CA:true -keyout ca.key -out "$ca"
    certificate -subj /CN=kube-apiserver -addext "subjectAltName=DNS:kubernetes,IP:$VIP" -CA "$ca" -CAkey ca.key -keyout api.key -out api.crt
    certificate -subj /O=system:masters/CN=admin -addext extendedKeyUsage=clientAuth -CA "$ca" -CAkey ca.key -keyout admin.key -out admin.crt
    cat >kubeconfig <<YAML
clusters: [{ name: drill, cluster: { server: "https://$VIP:6443", certificate-authority: $ca } }]
users: [{ name: admin, user: { client-certificate: admin.crt, client-key: admin.key } }]
contexts: [{ name: drill, context: { cluster: drill, user: admin } }]
current-context: drill
YAML
    for n in 1 2 3; do
        serve "cp$n" kube-apiserver --{bind,advertise}-address="10.77.0.2$n" --etcd-servers http://127.0.0.1:2379 \
            --tls-cert-file api.crt --tls-private-key-file api.key --client-ca-file "$ca" --authorization-mode RBAC \
            --service-account-key-file api.crt --service-account-signing-key-file api.key --service-account-issuer drill \
            --service-cluster-ip-range 10.96.0.0/24 --shutdown-delay-duration 10m
        await "cp$n to be ready" curl -f --cacert "$ca" --resolve "kubernetes:6443:10.77.0.2$n" https://kubernetes:6443/readyz
    done
}

# --- HTTPS --------------------------------------------------------------------------------------

need_https() { need_programs nginx:nginx-light; }

start_https() {
    for site in www api; do
        certificate -subj "/CN=$site" -addext "subjectAltName=DNS:$site.example.org,DNS:*.$site.example.org" -keyout - |
            install -m 600 /dev/stdin "$LAB_DIR/$site.pem"
        openssl x509 -in "$LAB_DIR/$site.pem" >>sites.crt
    done
    for n in 1 2; do
        cat >"nginx$n.conf" <<NGINX
daemon off; master_process off; pid $WORK/nginx$n.pid; error_log stderr; events {}
http {
    access_log off; keepalive_requests 1000000; set_real_ip_from $VIP; real_ip_header proxy_protocol;
    server { listen 10.77.0.2$n:8080 proxy_protocol; return 200 "www$n \$remote_addr\n"; }
    server { listen 10.77.0.2$n:8081 proxy_protocol; return 200 "api$n \$remote_addr\n"; }
}
NGINX
        serve "nginx$n" nginx -e stderr -c "$WORK/nginx$n.conf"
    done
}
