# The machine that is measured on, and what it needs; sourced, never run.
# shellcheck shell=bash

# program or file:package, of what only benchmarks need
STREAM_MODULE=/usr/lib/nginx/modules/ngx_stream_module.so
YARDSTICKS=(
    dpdk-testpmd:dpdk-dev nginx:nginx-light "$STREAM_MODULE:libnginx-mod-stream" haproxy:haproxy
    conntrackd:conntrackd keepalived:keepalived
)

is_there() { command -v "$1" >/dev/null || [ -e "$1" ]; }

install_yardsticks() {
    local entry missing=()
    for entry in "${YARDSTICKS[@]}"; do
        is_there "${entry%:*}" || missing+=("${entry#*:}")
    done
    [ ${#missing[@]} -gt 0 ] || return 0
    say "installing: ${missing[*]}"
    # A service of its own is not wanted: the benchmark starts each where and when it needs it.
    local policy=/usr/sbin/policy-rc.d ours=
    if [ ! -e "$policy" ]; then
        printf '#!/bin/sh\nexit 101\n' >"$policy"
        chmod +x "$policy"
        ours=yes
    fi
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null || true
    [ -z "$ours" ] || rm -f "$policy"
    for entry in "${YARDSTICKS[@]}"; do
        is_there "${entry%:*}" || die "cannot find ${entry%:*} after 'apt-get install ${entry#*:}'"
    done
}

cpu_field() { awk -F'\t*: ' -v name="$1" '$1 == name { print $2; exit }' /proc/cpuinfo; }

# A description of this machine as JSON. Results are compared only where the fingerprints are equal; they
# are made like those in the results of holdfast-perf.
describe_machine() {
    local cpu memory_mib cores
    cpu="$(cpu_field 'model name') ($(cpu_field 'cpu family')-$(cpu_field model)-$(cpu_field stepping))"
    cores=$(nproc)
    memory_mib=$(awk '/^MemTotal:/ { print int($2 / 1024) }' /proc/meminfo)
    jq -n --arg cpu "$cpu" --argjson cores "$cores" --argjson memory_mib "$memory_mib" --arg kernel "$(uname -r)" \
        --argjson clock_ghz "$(awk -F': ' '/^bogomips/ { print $2 / 2000; exit }' /proc/cpuinfo)" \
        --arg dpdk "$(pkg-config --modversion libdpdk 2>/dev/null || echo unknown)" \
        --arg nginx "$(nginx -v 2>&1 | sed 's|.*/||')" --arg haproxy "$(haproxy -v | awk '{ print $3; exit }')" \
        --arg openssl "$(haproxy -vv | sed -n 's/^Running on OpenSSL version : //p')" \
        --arg congestion "$(cat /proc/sys/net/ipv4/tcp_available_congestion_control)" '
        {cpu: $cpu, cores: $cores, memory_mib: $memory_mib, kernel: $kernel, clock_ghz: $clock_ghz,
         software: {dpdk: $dpdk, nginx: $nginx, haproxy: $haproxy, openssl: $openssl},
         kernel_congestion_control: (if $congestion | test("cubic") then "cubic" else "default" end)}
        | .fingerprint = "\(.cpu), \(.cores) cores, \((.memory_mib + 512) / 1024 | floor) GiB, Linux \(.kernel)"'
}

# Others at work on the same cores make every number worse than it is.
warn_if_busy() {
    local load
    read -r load _ </proc/loadavg
    awk -v busy="$load" 'BEGIN { exit !(busy > 0.5) }' || return 0
    say "bench: the machine is not idle (load average $load); expect worse results and higher variance"
}
