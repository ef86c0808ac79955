# The named comparisons and their schedule. This file is sourced by scripts/bench.
# shellcheck shell=bash
#
# The speed of a shared machine changes within seconds, so a ratio is meaningful only if its sides are measured back to
# back. All but the extra comparisons relax this to save time: they share their runs, and each stage starts once per
# round. holdfast-perf computes one ratio per round.

# A side is a measurement from measures.sh. MEASUREMENT:VALUE selects one of the additional values that it reports.
# A comparison has one baseline, or two of which the better one counts. With "-", the subject is a percentage and the
# baseline is 100 %. The target is the minimum ratio, or the maximum if it starts with "<=".
#
# A stage runs its measurements in row order, except that idle CPU comes before any load. The connection rate comes last
# because it leaves many connections in TIME-WAIT.
#
# name | subject | baselines | target | description
MAIN_COMPARISONS='
idle-cpu            | relay_pair_idle      | -                          | <=0.02 | idle CPU time: the busier node of a pair / one core
host-idle-cpu       | host_idle            | -                          | <=0.02 | idle CPU time in host mode: the busier node / one core
relay-latency       | relay_pair_ping      | stream_ping haproxy_ping   | <=1.4  | median round trip, relayed: pair / the better proxy
relay-latency-p99   | relay_pair_ping:relay_pair_ping_p99 | stream_ping:stream_ping_p99 haproxy_ping:haproxy_ping_p99 | -      | 99th percentile round trip, relayed: pair / the better proxy
forward-latency     | forward_pair_ping    | stream_ping haproxy_ping   | <=1.0  | median round trip, forwarded: pair / the better proxy
forward-latency-p99 | forward_pair_ping:forward_pair_ping_p99 | stream_ping:stream_ping_p99 haproxy_ping:haproxy_ping_p99 | -      | 99th percentile round trip, forwarded: pair / the better proxy
relay-requests      | relay_pair_rpc       | stream_rpc haproxy_rpc     | 1.25   | relayed 64 B requests: pair / the better proxy
default-priority    | relay_pair_nice0     | stream_nice0 haproxy_nice0 | 0.9    | relayed 64 B requests with default priorities: pair / the better proxy
single-download     | relay_down           | stream_down haproxy_down   | 0.85   | relayed download: single node / the better proxy
relay-download-9000 | relay_pair_down      | stream_down haproxy_down   | 0.55   | relayed download, link MTU 9000: pair / the better proxy
flood-download      | flood_down           | stream_down haproxy_down   | 0.7    | relayed download in flood mode: pair / the better proxy
forward-download    | forward_pair_down    | stream_down haproxy_down   | 1.2    | forwarded download: pair / the better proxy
single-upload       | relay_up             | stream_up haproxy_up       | 0.85   | relayed upload: single node / the better proxy
relay-upload-9000   | relay_pair_up        | stream_up haproxy_up       | 0.55   | relayed upload, link MTU 9000: pair / the better proxy
flood-upload        | flood_up             | stream_up haproxy_up       | 0.7    | relayed upload in flood mode: pair / the better proxy
forward-upload      | forward_pair_up      | stream_up haproxy_up       | 1.2    | forwarded upload: pair / the better proxy
host-requests       | host_rpc             | relay_pair_rpc             | 0.8    | relayed 64 B requests: host mode / af_packet
host-download       | host_down            | relay_pair_down            | 0.8    | relayed download: host mode / af_packet
host-upload         | host_up              | relay_pair_up              | 0.8    | relayed upload: host mode / af_packet
relay-connections   | relay_pair_crr       | stream_crr haproxy_crr     | 2.5    | relayed connections per second: pair / the better proxy
slow-link-download  | flood_1g_down        | relay_1g_down              | -      | relayed download, 1 Gbit/s link: flood mode / switch mode
slow-link-share     | flood_1g_down:flood_1g_down_link | -                          | <=0.05 | relayed download in flood mode, 1 Gbit/s link: link bytes / LAN bytes of the primary
memif-requests      | pair_rpc:pair_busy   | memif_rpc:memif_busy       | 0.75   | requests per core-second of the primary over memif: pair / single node
memif-upload        | pair_up:pair_up_busy | memif_up:memif_up_busy     | 0.5    | upload per core-second of the primary over memif: pair / single node
'
HOST_COMPARISONS='
host-forward-latency     | host_forward_ping | stream_ping haproxy_ping | <=0.65 | median round trip: forwarding pair in host mode / the better proxy
host-forward-requests    | host_forward_rpc  | stream_rpc haproxy_rpc   | 1.6    | 64 B requests: forwarding pair in host mode / the better proxy
host-forward-download    | host_forward_down | stream_down haproxy_down | 1.5    | download: forwarding pair in host mode / the better proxy
host-forward-upload      | host_forward_up   | stream_up haproxy_up     | 1.5    | upload: forwarding pair in host mode / the better proxy
host-forward-connections | host_forward_crr  | stream_crr haproxy_crr   | 1.5    | connections per second: forwarding pair in host mode / the better proxy
host-relay-latency       | host_ping         | stream_ping haproxy_ping | <=2.0  | median round trip: relaying pair in host mode / the better proxy
host-relay-requests      | host_rpc          | stream_rpc haproxy_rpc   | 1.1    | 64 B requests: relaying pair in host mode / the better proxy
host-relay-download      | host_down         | stream_down haproxy_down | 0.3    | download: relaying pair in host mode / the better proxy
host-relay-upload        | host_up           | stream_up haproxy_up     | 0.3    | upload: relaying pair in host mode / the better proxy
host-relay-connections   | host_crr          | stream_crr haproxy_crr   | 1.3    | connections per second: relaying pair in host mode / the better proxy
nftables-latency         | dnat_ping         | stream_ping haproxy_ping | -      | median round trip: unreplicated nftables NAT / the better proxy
nftables-requests        | dnat_rpc          | stream_rpc haproxy_rpc   | -      | 64 B requests: unreplicated nftables NAT / the better proxy
nftables-download        | dnat_down         | stream_down haproxy_down | -      | download: unreplicated nftables NAT / the better proxy
nftables-upload          | dnat_up           | stream_up haproxy_up     | -      | upload: unreplicated nftables NAT / the better proxy
nftables-connections     | dnat_crr          | stream_crr haproxy_crr   | -      | connections per second: unreplicated nftables NAT / the better proxy
'
NO_FAST_PATH_COMPARISONS='
no-fast-path-latency     | no_fast_path_ping | stream_ping haproxy_ping | -      | median round trip: forwarding pair in host mode, fast path off / the better proxy
no-fast-path-requests    | no_fast_path_rpc  | stream_rpc haproxy_rpc   | -      | 64 B requests: forwarding pair in host mode, fast path off / the better proxy
no-fast-path-download    | no_fast_path_down | stream_down haproxy_down | -      | download: forwarding pair in host mode, fast path off / the better proxy
no-fast-path-upload      | no_fast_path_up   | stream_up haproxy_up     | -      | upload: forwarding pair in host mode, fast path off / the better proxy
no-fast-path-connections | no_fast_path_crr  | stream_crr haproxy_crr   | -      | connections per second: forwarding pair in host mode, fast path off / the better proxy
'
# The proxies run in the middle of the stages that are compared with them.
SHARED_STAGES=(
    no_fast_path flood tap_relay pmd_relay host relay_pair proxies forward_pair relay host_forward conntrackd dnat
    pmd_forward plain_proxies plain_dnat tap_forward relay_1g flood_1g memif memif_nap memif_pair single paired
    confirm_each confirm_late rule_early rule_all rule_none rule_all3 rule_majority tls_pair tls_proxies
    named_relay named_host named_proxies named_socket
)

EXTRA_COMPARISONS='
relay-download-1500 | relay_1500_down      | stream_down haproxy_down | 0.55 | relayed download, link MTU 1500: pair / the better proxy
relay-download-gro  | relay_gro_down       | stream_down haproxy_down | -    | relayed download, link MTU 1500 with software segmentation and GRO: pair / the better proxy
af-packet-upload    | veth_pair_up         | echo_up                | 0.9  | upload over af_packet: pair / echo-server
forward-requests    | forward_pair_rpc     | dnat_rpc               | 0.85 | forwarded 64 B requests over veth: pair / nftables DNAT
tap-upload          | tap_up               | tap_down               | 0.8  | single node over net_tap: upload / download
forward-packets     | forward_packets_pair | csum_packets           | 0.8  | forwarded 64 B packets over memif: pair / testpmd csum
many-packets        | forward_packets_many | csum_packets           | 0.7  | forwarded 64 B packets of 100,000 connections over memif: single node / testpmd csum
standby-requests    | standby_pair_rpc     | relay_pair_rpc         | -    | relayed 64 B requests: with a standby / without
standby-download    | standby_pair_down    | relay_pair_down        | -    | relayed download: with a standby / without
two-groups          | veth_g2_relay        | veth_g1_relay          | -    | relayed requests per core-second of the busier node over af_packet: two groups / pair
tls-ecdsa           | tls_pair_ecdsa       | tls_nginx_ecdsa tls_haproxy_ecdsa | 2.0 | TLS handshakes with ECDSA P-256: pair / the better of nginx and HAProxy
tls-rsa             | tls_pair_rsa         | tls_nginx_rsa tls_haproxy_rsa     | -   | TLS handshakes with RSA 2048: pair / the better of nginx and HAProxy
tls-requests        | tls_pair_rpc         | tls_nginx_rpc tls_haproxy_rpc     | 1.2 | HTTPS requests for 64 B: pair / the better of nginx and HAProxy
tls-download        | tls_pair_down        | tls_nginx_down                    | 1.0 | HTTPS download of a file: pair / nginx
tls-relay-download  | tls_pair_relay       | tls_nginx_relay tls_haproxy_relay | -   | relayed download with TLS: pair / the better of nginx stream and HAProxy
'

# comparison_rows [SET…]: prints the rows of these sets, or of all sets, with tabs between the columns.
comparison_rows() {
    local name
    [ $# -gt 0 ] || set -- main host no-fast-path extra page
    for name in "$@"; do
        case $name in
        main) echo "$MAIN_COMPARISONS" ;;
        host) echo "$HOST_COMPARISONS" ;;
        no-fast-path) echo "$NO_FAST_PATH_COMPARISONS" ;;
        extra) echo "$EXTRA_COMPARISONS" ;;
        page) page_only_comparisons ;;
        esac
    done | sed -n 's/ *| */\t/gp'
}
comparison_names() { comparison_rows "$@" | cut -f1; }
# shellcheck disable=SC2154 # scripts/bench sets the option.
default_comparisons() { if $quick; then comparison_names main host no-fast-path extra | grep -v '^tls-'; else comparison_names; fi; }
is_comparison() { grep -qxF -- "$1" < <(comparison_names); }
list_comparisons() { comparison_rows "$1" | awk -F'\t' '{ printf "%-33s target %-6s %s\n", $1, $4, $5 }'; }

# shared_schedule ROUND NAME…: prints a line "COMPARISON,… MEASUREMENT" for each run of the round, grouped by stage.
# Even rounds reverse the stages.
shared_schedule() {
    awk -F'\t' -v round="$1" -v selected=" ${*:2} " -v stage_list="${SHARED_STAGES[*]}" '
        function phase_of(name) { return name ~ /_idle$/ ? 1 : name ~ /_crr$/ ? 3 : 2 }
        NR == FNR { stage_of[$1] = $2; next }
        index(selected, " " $1 " ") {
            count = split($2 " " $3, sides, " ")
            for (i = 1; i <= count; i++) {
                name = sides[i]
                sub(/:.*/, "", name)
                if (!(name in users)) runs[++total] = name
                users[name] = users[name] "," $1
            }
        }
        END {
            count = split(stage_list, stages, " ")
            for (s = 1; s <= count; s++) {
                stage = stages[round % 2 ? s : count + 1 - s]
                for (phase = 1; phase <= 3; phase++)
                    for (i = 1; i <= total; i++)
                        if (stage_of[runs[i]] == stage && phase_of(runs[i]) == phase) print substr(users[runs[i]], 2), runs[i]
            }
        }' <(measurement_rows) <(comparison_rows main host no-fast-path page)
}

# extra_schedule ROUND NAME…: prints a line "COMPARISON MEASUREMENT" for each run of the round, in order.
# The subject runs between two baselines, so that it is adjacent to both. Even rounds reverse the sides, so that a
# gradual change of speed does not favor either.
extra_schedule() {
    local round=$1 name subject baselines first second side sides
    shift
    while IFS=$'\t' read -r name subject baselines _; do
        [[ " $* " == *" $name "* ]] || continue
        read -r first second <<<"$baselines"
        sides=("$first" "$subject" "$second")
        ((round % 2)) || sides=("$second" "$subject" "$first")
        for side in "${sides[@]}"; do
            [ -z "$side" ] || echo "$name ${side%:*}"
        done
    done < <(comparison_rows extra)
}

# run_comparisons ROUND NAME…: measures all sides of these comparisons once.
run_comparisons() {
    local users name stage description
    # A single node waits for ten detection timeouts before it serves, which would separate the sides by 2 s. A short
    # timeout is safe here, because a node without a backup is not quarantined after a stall.
    # shellcheck disable=SC2034 # serve_over_memif reads this variable.
    local LONE_DETECTION_MS=50
    while read -r users name; do
        read -r name stage description < <(chosen_measurements "$name")
        COMPARISONS=$users run_once "$1" "$name" "$stage" "$description" </dev/null
    done < <(shared_schedule "$@" && extra_schedule "$@")
    clear_stage
}
