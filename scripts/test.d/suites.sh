# The long suites of `scripts/test --all`. Each builds what it needs, so that it can run alone.
# shellcheck shell=bash

SUITES=(
    "schedules     all seeds of the control plane's tests, and certificate checks compared with HAProxy and nginx"
    "worlds        2,000 more simulated clusters"
    "mutants       injected bugs that the simulator must catch"
    "dependencies  the dependency policy"
    "counts        instruction counts of the packet path"
    "hosts         slow end-to-end tests of host mode, fitness and routed mode"
    "upgrades      upgrades from the last release, and rollbacks to it"
    "scenarios     all other slow end-to-end tests"
    "drills        repeated failovers under load"
    "outages       power cuts and lasting faults, compared with keepalived and conntrackd"
    "production    a crash and routine operations with 100,000 distant clients and default settings"
    "relays        real servers behind relayed, forwarded and routed pools"
    "backends      backend failover by replay and by a standby"
    "clients       TLS clients, hostile loads and other TCP stacks"
    "recipes       the manual's recipes; needs kube-apiserver and kubectl, or micromamba"
    "measurements  short runs of the benchmarks for lossy paths and the performance page"
    "fuzz          a few seconds of each fuzz target"
    "manual        the manual as a site, with its links"
    "debian13      the demo and bonds on Debian 13"
    "package       the package and the tarball in clean systems"
    "pgo           the same packages with profile-guided optimization, as they are released"
    "machines      virtual machines with PCI NICs, systemd and power cuts"
)
# shellcheck disable=SC2034 # scripts/test uses it.
SUITE_NAMES=("${SUITES[@]%% *}")

# These filters divide the ignored end-to-end tests. The suite `scenarios` runs those that match none.
UPGRADE_TESTS=(upgrade rollback::)
HOST_TESTS=(client_address:: fast_path:: fitness:: host:: routed::)
# The only ignored unit test that is too slow for `--lab`.
PROXY_COMPARISON=haproxy_and_nginx_confirm_the_table
# All cases of `machines drill` would take too long, so the suite runs these and one of the others.
MACHINE_CASES=(groups lacp power virtio)

SERVERS_AND_CLIENTS=(
    # the status page's test
    chromium chromium-driver
    # backends, and proxies to compare with
    postgresql nginx-light libnginx-mod-stream apache2-bin haproxy keepalived conntrack conntrackd openssh-server nbdkit
    # host mode's BGP and firewall tests
    bird2 systemd
    # the drills' clients
    openssh-client libnbd-bin gnutls-bin golang-go default-jdk-headless wrk nmap busybox-static python3-cryptography
)
RECIPE_PACKAGES=(patroni python3-etcd python3-psycopg2 mariadb-server galera-4 rsync python3-pymysql python3-redis)

# prepare_suites FUNCTION…: reports a missing requirement now, instead of after hours of other tests.
prepare_suites() {
    need_lab
    if [[ $* == *suite_recipes* ]]; then
        (
            # shellcheck source=/dev/null
            . "$REPO/scripts/drill.d/recipes.sh"
            step need_kubernetes
        )
    fi
}

prepare_e2e() {
    step install_missing "${SERVERS_AND_CLIENTS[@]}"
    step build_e2e "${PROGRAMS[@]}"
}

# The drills that move gigabytes, or that check rates and pauses, need a release build.
build_optimized() { step env HOLDFAST_PROFILE=release "$REPO/scripts/setup" --all; }
# check_optimized SCRIPT ARGUMENT…
check_optimized() { check env HOLDFAST_PROFILE=release "$REPO/scripts/$1" "${@:2}"; }

prepare_application_drills() {
    step install_missing "${SERVERS_AND_CLIENTS[@]}"
    build_optimized
}

suite_schedules() {
    step install_missing haproxy nginx-light libnginx-mod-stream
    check env HOLDFAST_TEST_ALL=1 HOLDFAST_ALL_SEEDS=1 cargo test --locked --package controlplane --test cluster seeded::
    check cargo test --locked --package handshake --lib -- --ignored "$PROXY_COMPARISON"
}

suite_worlds() {
    step cargo build --locked --workspace --bin sim
    check "$BIN/sim" --base "$SIM_WORLDS" --seeds 1000
}

suite_mutants() { check "$REPO/scripts/mutants"; }

suite_dependencies() { check "$REPO/scripts/dependency-check"; }

suite_counts() { check_optimized counts; }

suite_hosts() {
    prepare_e2e
    e2e_tests --ignored "${HOST_TESTS[@]}" "${UPGRADE_TESTS[@]/#/--skip=}"
}

suite_upgrades() {
    # This binary stands in for a later release.
    step env HOLDFAST_LOG_VERSION=65535 cargo build --locked --workspace --bin holdfast
    cp "$BIN/holdfast" "$BIN/holdfast-other-log"
    step build_e2e "${PROGRAMS[@]}"

    # Upgrades under load need optimized binaries.
    step build_release "$LAST_RELEASE" 1 holdfast-last-release
    e2e_tests --ignored "${UPGRADE_TESTS[@]}"
}

suite_scenarios() {
    prepare_e2e
    e2e_tests --ignored "${HOST_TESTS[@]/#/--skip=}" "${UPGRADE_TESTS[@]/#/--skip=}"
}

suite_drills() {
    prepare_e2e
    check "$REPO/scripts/drill" --rounds 4 --ingress both
    check "$REPO/scripts/drill" --alternate --rounds 2
    check "$REPO/scripts/drill" --case all
    check "$REPO/scripts/drill" --soak 1
    check "$REPO/scripts/drill" --crosswise --rounds 2
    check "$REPO/scripts/drill" --groups --rounds 2
}

suite_outages() {
    prepare_application_drills
    check_optimized drill outages
}

suite_production() {
    build_optimized
    check_optimized drill production
}

suite_relays() {
    prepare_application_drills
    check_optimized drill relay --rounds 4
    check_optimized drill relay --forward --rounds 2
    check_optimized drill relay --beside-haproxy --rounds 2
    check_optimized drill scale-out --seconds 3
}

suite_backends() {
    prepare_application_drills
    check_optimized drill replay --rounds 2
    check_optimized drill standby --rounds 4
}

suite_clients() {
    prepare_application_drills
    check_optimized drill tls --rounds 4
    check_optimized drill stall
    check_optimized drill interop
}

suite_recipes() {
    step install_missing "${RECIPE_PACKAGES[@]}"
    prepare_application_drills
    check_optimized drill recipe
}

suite_measurements() {
    # These scripts set other timers that suit the lab's default timeout.
    local -x LAB_DETECTION_MS=50
    build_optimized
    check_optimized goodput --runs 1 --seconds 2 --rtt 20 --loss 1 --lab-loss 1
    check_optimized bench --quick --only page --page "$TARGET/page"
}

suite_fuzz() { check "$REPO/scripts/fuzz" --smoke; }

suite_manual() { check "$REPO/scripts/manual"; }

suite_debian13() { check "$REPO/scripts/debian13"; }

suite_package() { check_optimized package --test; }

suite_pgo() {
    check "$REPO/scripts/pgo.d/tests"
    check_optimized package --pgo --test
}

suite_machines() {
    prepare_application_drills
    check_optimized machines drill "${MACHINE_CASES[@]}" "$(rotating_machine_case)"
}

# Prints a case that is not in MACHINE_CASES. Successive commits take them in turn.
rotating_machine_case() {
    local others
    mapfile -t others < <("$REPO/scripts/machines" drill --cases | cut -d' ' -f1 | grep -vxF "${MACHINE_CASES[@]/#/-e}")
    echo "${others[$(git rev-list --count HEAD) % ${#others[@]}]}"
}
