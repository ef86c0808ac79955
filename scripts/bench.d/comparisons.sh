# The named comparisons and their schedule. This file is sourced by scripts/bench.
# shellcheck shell=bash
#
# The speed of a shared machine changes within seconds, so a ratio is meaningful only if its sides are measured back to
# back. comparisons.jq computes one ratio per round.

# A side is a measurement from measures.sh. MEASUREMENT:VALUE selects one of the additional values that it reports.
# A comparison has one baseline, or two of which the better one counts.
#
# name | subject | baselines | minimum ratio | description
COMPARISONS='
relay-download-1500 | relay_1500_down      | stream_down            | 0.9  | relayed download, link MTU 1500: pair / nginx stream
relay-download-9000 | relay_pair_down      | stream_down            | 0.9  | relayed download, link MTU 9000: pair / nginx stream
relay-download-gro  | relay_gro_down       | stream_down            | -    | relayed download, link MTU 1500 with software segmentation and GRO: pair / nginx stream
af-packet-upload    | veth_pair_up         | echo_up                | 0.9  | upload over af_packet: pair / echo-server
relay-requests      | relay_pair_rpc       | stream_rpc haproxy_rpc | 1.2  | relayed 64 B requests: pair / the better of nginx stream and HAProxy
forward-requests    | forward_pair_rpc     | dnat_rpc               | 0.85 | forwarded 64 B requests over veth: pair / nftables DNAT
memif-requests      | pair_rpc:pair_busy   | memif_rpc:memif_busy   | 0.9  | requests per core-second of the primary over memif: pair / single node
memif-upload        | pair_up:pair_up_busy | memif_up:memif_up_busy | 0.85 | upload per core-second of the primary over memif: pair / single node
tap-upload          | tap_up               | tap_down               | 0.8  | single node over net_tap: upload / download
forward-download    | forward_pair_down    | stream_down            | -    | forwarded download: pair / nginx stream
forward-packets     | forward_packets_pair | csum_packets           | 0.8  | forwarded 64 B packets over memif: pair / testpmd csum
standby-requests    | standby_pair_rpc     | relay_pair_rpc         | -    | relayed 64 B requests: with a standby / without
standby-download    | standby_pair_down    | relay_pair_down        | -    | relayed download: with a standby / without
two-groups          | veth_g2_relay        | veth_g1_relay          | -    | relayed requests per core-second of the busier node over af_packet: two groups / pair
tls-ecdsa           | tls_pair_ecdsa       | tls_nginx_ecdsa tls_haproxy_ecdsa | 2.0 | TLS handshakes with ECDSA P-256: pair / the better of nginx and HAProxy
tls-rsa             | tls_pair_rsa         | tls_nginx_rsa tls_haproxy_rsa     | -   | TLS handshakes with RSA 2048: pair / the better of nginx and HAProxy
tls-requests        | tls_pair_rpc         | tls_nginx_rpc tls_haproxy_rpc     | 1.2 | HTTPS requests for 64 B: pair / the better of nginx and HAProxy
tls-download        | tls_pair_down        | tls_nginx_down                    | 1.0 | HTTPS download of a file: pair / nginx
tls-relay-download  | tls_pair_relay       | tls_nginx_relay tls_haproxy_relay | -   | relayed download with TLS: pair / the better of nginx stream and HAProxy
'

# Prints the rows of COMPARISONS with tabs between the columns.
comparison_rows() { sed -n 's/ *| */\t/gp' <<<"$COMPARISONS"; }
comparison_names() { comparison_rows | cut -f1; }
# shellcheck disable=SC2154 # scripts/bench sets the option.
default_comparisons() { if $quick; then comparison_names | grep -v '^tls-'; else comparison_names; fi; }
is_comparison() { grep -qxF -- "$1" < <(comparison_names); }
list_comparisons() { comparison_rows | awk -F'\t' '{ printf "%-20s target %-5s %s\n", $1, $4, $5 }'; }

# comparison_schedule ROUND NAME…: prints a line "COMPARISON MEASUREMENT" for each run of the round, in order.
# The subject runs between two baselines, so that it is adjacent to both. Even rounds reverse the sides, so that a
# gradual change of speed does not favor either.
comparison_schedule() {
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
    done < <(comparison_rows)
}

# run_comparisons ROUND NAME…: measures all sides of these comparisons once.
run_comparisons() {
    local comparison name stage description
    # A single node waits for ten detection timeouts before it serves, which would separate the sides by 2 s. A short
    # timeout is safe here, because a node without a backup is not quarantined after a stall.
    # shellcheck disable=SC2034 # serve_over_memif reads this variable.
    local LONE_DETECTION_MS=50
    while read -r comparison name; do
        read -r name stage description < <(chosen_measurements '' "$name")
        COMPARISON=$comparison run_once "$1" "$name" "$stage" "$description" </dev/null
    done < <(comparison_schedule "$@")
    clear_stage
}
