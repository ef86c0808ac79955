# Pairs that are installed as docs/appliance.md says, and what can befall their machines. Sourced by machines.
# shellcheck shell=bash disable=SC2154

CASES='
e1000e     e1000e NICs with DPDK and an IOMMU; the primary loses power and reboots
e1000      like e1000e, with e1000 NICs
vmxnet3    like e1000e, with vmxnet3 NICs; TSO is enabled on only one machine, and each machine loses power in turn
virtio     like vmxnet3, with virtio NICs
no-iommu   virtio NICs with DPDK and no IOMMU; the primary loses power and reboots
kernel     NICs with kernel drivers (packet_socket); each machine shuts down and boots in turn
cable      the LAN cable of the primary is temporarily unplugged
power      both machines lose power simultaneously, without having been prepared by `doctor --fix`
groups     two groups with forwarding and replay; one machine loses power while an HTTP backend is killed
networks   two networks, with an active-backup and an LACP bond; the primary loses each member, a network, and power
lacp       the LAN is an LACP bond with two queues; a member goes silent, and the primary loses power
host       host mode as in docs/getting-started.md; a PostgreSQL session survives a power cut of each machine
ansible    the playbook in docs/examples/ansible installs a pair and a witness, and upgrades them twice under load
package    the package is installed, then upgraded and removed while the node is serving clients
'
VIP=192.0.2.100 HTTP_PORT=80
FILE_BYTES=20000000
SERVERS=() # process IDs of the backends

drill() {
    . "$REPO/scripts/clients.sh"
    CLIENT_SPACE=hfm-client
    local cases=("$@") name took
    [ "${1:-}" != --cases ] || { echo "${CASES:1:-1}" && return; }
    [ $# -gt 0 ] || mapfile -t cases < <(awk 'NF { print $1 }' <<<"$CASES")
    for name in "${cases[@]}"; do
        grep -q "^$name " <<<"$CASES" || die "unknown case '$name' (see 'machines drill --cases')"
    done
    [ -x "$PROBE" ] || "$REPO/scripts/setup"
    PACKAGE=${PACKAGE:-$("$REPO/scripts/package" | tail -n 1)}
    WORK=$(mktemp -d)
    trap end_drill EXIT
    mkdir "$WORK/www"
    head -c "$FILE_BYTES" /dev/urandom >"$WORK/www/file"
    for name in "${cases[@]}"; do
        SECONDS=0
        say "=== $name"
        "case_${name//-/_}"
        took=$SECONDS
        end_server
        say "$name: passed in $took s"
    done
}

end_drill() {
    local code=$? node
    if [ $code -ne 0 ]; then
        for node in "${NODES[@]}"; do
            say "--- $node"
            remote "$node" 'holdfast status; journalctl -b -u holdfast --no-pager -o cat | tail -n 20' >&2 || true
        done
    fi
    end_clients
    end_server
    [ -n "${KEEP:-}" ] || down
    rm -rf "$WORK"
}

case_e1000e() { case_card e1000 e1000e; }
case_e1000() { case_card e1000 e1000; }
case_vmxnet3() { case_card vmxnet3 vmxnet3; case_tso; }
case_virtio() { case_card virtio virtio; case_tso; }
# The machine without TSO serves now. Then the one with it does again.
case_tso() {
    check_services
    [ "$(long_segments right)" -eq 0 ] || die "machine 'right' used TSO although it is disabled"
    lose_power
    check_services
    [ "$(long_segments left)" -gt 0 ] || die "machine 'left' did not use TSO although it is enabled"
}
long_segments() { remote "$1" holdfast status --json | jq '.details.workers[0].counters.long_segments'; }
case_card() { # case_card PROFILE MODEL
    machines_up
    install_pair "$1" "$(address_of lan "$2")" "$(address_of link "$2")"
    prepare
    start_pair
    check_services
    lose_power
}
case_no_iommu() {
    machines_up --no-iommu
    install_pair virtio "$(address_of lan virtio)" "$(address_of link virtio)"
    prepare
    start_pair
    check_services
    lose_power
}
case_kernel() {
    machines_up
    install_pair packet_socket "$(interface_of lan e1000e)" "$(interface_of link e1000e)"
    start_pair
    check_services
    local node
    for node in "${NODES[@]}"; do
        start_clients
        # A reboot; but QEMU takes a minute longer for one than to begin anew.
        remote "$node" systemctl poweroff
        until_true 90 "$node to shut down" is_off "$node"
        boot "$node"
        until_true 90 "the pair to be in sync after booting $node" in_sync
        touch "$WORK/stop"
        check_clients "shutdown and boot of $node"
    done
}
case_cable() {
    machines_up
    install_pair e1000 "$(address_of lan e1000e)" "$(address_of link e1000e)"
    start_pair
    local node
    node=$(server)
    start_clients
    sleep 3
    unplug "$node" lan-e1000e
    until_true 20 "$(other "$node") to become primary" serves "$(other "$node")"
    until_true 20 "$node to report loss of carrier" says_no_carrier "$node"
    plug "$node" lan-e1000e
    until_true 20 "$node to regain carrier" has_carrier "$node"
    until_true 20 "the pair to be in sync" in_sync
    touch "$WORK/stop"
    check_clients "cable unplugged on $node"
}
says_no_carrier() { remote "$1" holdfast status --json | jq -e '.details.ports | any(.carrier | not)'; }
has_carrier() { remote "$1" holdfast status --json | jq -e '.details.ports | all(.carrier)'; }

case_power() {
    machines_up
    install_pair e1000 "$(address_of lan e1000e)" "$(address_of link e1000e)"
    start_pair
    cut_power "${NODES[@]}"
    boot "${NODES[@]}"
    until_true 90 "the pair to be in sync again" in_sync
    check_services
}

case_package() {
    machines_up
    install_pair e1000 "$(address_of lan e1000e)" "$(address_of link e1000e)"
    prepare
    start_pair
    newer_package
    local node served
    for node in "${NODES[@]}"; do put "$node" "$WORK/newer.deb" /root/; done
    start_clients
    both apt-get install -y --no-install-recommends /root/newer.deb
    both 'systemctl is-active holdfast && holdfast upgrade-check'
    served=$(server)
    for node in "$(other "$served")" "$served"; do
        remote "$node" 'holdfast drain --wait=60 && systemctl restart holdfast'
    done
    until_true 60 "the pair to be in sync after the upgrade" in_sync
    touch "$WORK/stop"
    check_clients "package upgrade"
    start_clients
    served=$(server)
    remote "$served" apt-get remove -y holdfast >"$WORK/removal" 2>&1 || die "cannot remove the package: $(tail "$WORK/removal")"
    ! remote "$served" pgrep -x holdfast || die "the node is still running after its package was removed"
    until_true 20 "$(other "$served") to become primary" serves "$(other "$served")"
    touch "$WORK/stop"
    check_clients "package removal"
}
# The same with a higher version.
newer_package() { # newer_package [SUFFIX]
    rm -rf "$WORK/newer"
    dpkg-deb -R "$PACKAGE" "$WORK/newer"
    sed -i "s/^Version: .*/&+${1:-later}/" "$WORK/newer/DEBIAN/control"
    dpkg-deb -Zgzip --root-owner-group -b "$WORK/newer" "$WORK/newer.deb" >/dev/null
}

machines_up() {
    up "$@" "$PACKAGE"
    serve
}

both() { # both COMMAND…: on both machines at once
    local node jobs=() job
    for node in "${NODES[@]}"; do
        remote "$node" "$@" >"$WORK/$node.out" 2>&1 &
        jobs+=($!)
    done
    for job in "${jobs[@]}"; do wait "$job" || die "'$*' failed: $(tail -n 20 "$WORK"/{left,right}.out)"; done
}

install_pair() { # install_pair PROFILE LAN-DEVICE LINK-DEVICE
    local node
    both apt-get install -y --no-install-recommends /root/holdfast.deb
    for node in "${NODES[@]}"; do
        "${NODE_TOML:-node_toml}" "$node" "$@" >"$WORK/node.toml"
        chmod 600 "$WORK/node.toml"
        put "$node" "$WORK/www" /srv/
        if [ "$node" = right ]; then echo 'long_segments.tso = false'; else echo 'long_segments.tso = true'; fi >"$WORK/profile.toml"
        put "$node" "$WORK"/{node,profile}.toml /etc/holdfast/
    done
    # Linux may delay these writes for 30 s, and a power cut would lose them. Flush them before Holdfast first runs, so that
    # the cases still show whether Holdfast flushes its own files.
    both 'systemctl enable holdfast && sync'
}
prepare() { both holdfast doctor -c /etc/holdfast/node.toml --fix; }
# A physical port gets its carrier some seconds after its driver has started it.
start_pair() {
    local node
    all_cables off
    both systemctl start --no-block holdfast
    for node in "${NODES[@]}"; do
        until_true 90 "$node to open a port" remote "$node" "journalctl -b -u holdfast | grep -q 'port opened'"
    done
    sleep 3
    all_cables on
    until_true 90 "the pair to be in sync" in_sync
    say "in sync after $SECONDS s"
}

in_sync() { remote left holdfast status --check && remote right holdfast status --check; }
serves() { remote "$1" holdfast status --json | jq -e '.role == "primary"'; }
server() { if serves left >/dev/null; then echo left; else echo right; fi; }
other() { if [ "$1" = left ]; then echo right; else echo left; fi; }

# What the relays go to.
serve() {
    ip netns exec "$CLIENT_SPACE" socat "TCP-LISTEN:$SERVER_PORT,fork,reuseaddr,backlog=128" EXEC:/bin/cat &
    SERVERS+=($!)
}
end_server() {
    [ ${#SERVERS[@]} -eq 0 ] || kill "${SERVERS[@]}" 2>/dev/null || true
    SERVERS=()
}

check_services() {
    ip netns exec "$CLIENT_SPACE" ping -q -c 2 -i 0.2 "$VIP" >/dev/null || die "the VIP does not respond to ping"
    http_download file file
    probe echo echo 7 --connections 20 --interval 50 --duration 4
    probe relay upload-echo "$SERVER_PORT" --bytes 2000000
    probe forwarded upload-echo "$FORWARD_PORT" --bytes 10000000
    check_clients "service check"
}

# check_clients WHEN: every byte was right
check_clients() {
    collect_clients || die "$1: clients failed: ${FAILED[*]}: $(cat "$WORK/${FAILED[0]}".{json,err})"
    same_sha256 file "$WORK/www/file" || die "$1: the downloaded file is corrupted"
    say "$1: all bytes verified; longest pause: echo $(readable_us "$(gap_us echo)"), relay $(readable_us "$(gap_us relay)")"
}

start_clients() {
    rm -f "$WORK/stop"
    http_download file file --limit-rate 1M
    probe forwarded upload-echo "$FORWARD_PORT" --bytes 10000000 --rate 8
    probe echo echo 7 --connections 20 --interval 50 --duration 600 --until-file "$WORK/stop"
    probe relay echo "$SERVER_PORT" --connections 5 --interval 50 --duration 600 --until-file "$WORK/stop"
}

lose_power() {
    local node
    node=$(server)
    start_clients
    sleep 3
    cut_power "$node"
    until_true 20 "$(other "$node") to become primary" serves "$(other "$node")"
    boot "$node"
    until_true 90 "$node to be in sync after it lost power" in_sync
    touch "$WORK/stop"
    check_clients "power loss and reboot of $node"
}
