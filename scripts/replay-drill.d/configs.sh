# The files of servers and proxies. Sourced by replay-drill. No server limits the requests of a kept connection, so
# that each end of one is a loss.
# shellcheck shell=bash

nginx_with() { # nginx_with HOST: around the standard input
    cat <<CONF
daemon off;
pid $WORK/nginx-$1.pid;
error_log stderr;
events {}
http {
    access_log off;
    keepalive_requests 100000000;
$(cat)
}
CONF
}

nginx_server() { # nginx_server NODE
    nginx_with "$1" <<CONF
    sendfile on;
    server {
        listen ${WEB_ADDRESS[$1]}:8080;
        listen ${WEB_ADDRESS[$1]}:8081;
        root $WORK/www;
        location = /paced { limit_rate 1m; sendfile_max_chunk 16k; }
        location = /differs { alias $WORK/www/differs-$1; }
    }
CONF
}

apache_server() { # apache_server NODE
    cat <<CONF
LoadModule mpm_event_module /usr/lib/apache2/modules/mod_mpm_event.so
LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
ServerName $1
ServerRoot $WORK
DefaultRuntimeDir $WORK
PidFile apache-$1.pid
ErrorLog apache-$1.err
User nobody
Group nogroup
StartServers 1
Listen ${WEB_ADDRESS[$1]}:8080
Listen ${WEB_ADDRESS[$1]}:8081
DocumentRoot $WORK/www
EnableSendfile on
MaxKeepAliveRequests 0
KeepAliveTimeout 75
CONF
}

ssh_server() { # ssh_server NODE: both have the same key
    cat <<CONF
ListenAddress ${WEB_ADDRESS[$1]}:2222
HostKey $WORK/host-key
AuthorizedKeysFile $WORK/user-key.pub
PidFile none
# The folder is below one in which all may write.
StrictModes no
AuthenticationMethods publickey
Subsystem sftp internal-sftp -R
ForceCommand internal-sftp -R
CONF
}

# Both proxies read HTTP, and try the other server whenever they can.
nginx_proxy() {
    local port
    for port in 8080 8081; do
        cat <<CONF
    upstream to$port {
        server ${WEB_ADDRESS[a]}:$port max_fails=0;
        server ${WEB_ADDRESS[b]}:$port max_fails=0;
        $([ "$port" = 8080 ] || echo 'keepalive 16;')
    }
    server {
        listen $BACKEND_ADDRESS:$port;
        location / {
            proxy_pass http://to$port;
            proxy_http_version 1.1;
            proxy_set_header Connection "";
            proxy_next_upstream error timeout invalid_header;
            # With the file on the proxy's disk, no server would be in the middle of an answer.
            proxy_max_temp_file_size 0;
        }
    }
CONF
    done | nginx_with backend
}

haproxy_proxy() {
    local port
    cat <<CONF
global
    maxconn 200
defaults
    mode http
    timeout connect 5s
    timeout client 60s
    timeout server 60s
    retries 3
    option redispatch 1
    retry-on all-retryable-errors
CONF
    for port in 8080 8081; do
        cat <<CONF
listen to$port
    bind $BACKEND_ADDRESS:$port
    balance roundrobin
    server a ${WEB_ADDRESS[a]}:$port
    server b ${WEB_ADDRESS[b]}:$port
CONF
    done
}
