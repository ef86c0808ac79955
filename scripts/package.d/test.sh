# Tests the package and the tarball in clean Debian systems. Sourced by package.
# shellcheck shell=bash

. "$REPO/scripts/chroot.sh"

NODE=/etc/holdfast/node.toml EXAMPLE=/usr/share/doc/holdfast/examples/node.toml
# The first releases had node.toml as a file of the package, and only a postinst.
older_package() {
    quietly inside dpkg-deb -R /root/holdfast.deb /root/older
    mkdir -p "$ROOT/root/older/etc/holdfast"
    mv "$ROOT/root/older$EXAMPLE" "$ROOT/root/older$NODE"
    echo "$NODE" >"$ROOT/root/older/DEBIAN/conffiles"
    rm "$ROOT"/root/older/DEBIAN/{prerm,postrm}
    sed -i 's/^Version: .*/Version: 0.0.1/' "$ROOT/root/older/DEBIAN/control"
    quietly inside dpkg-deb -Znone -b /root/older /root/older.deb
}
# shellcheck disable=SC2016
is_installed() { [ "$(inside dpkg-query -W -f='${db:Status-Abbrev}' holdfast)" = 'ii ' ]; }

# test_package PACKAGE CODENAME
test_package() (
    temporary_root
    bootstrap "$2"
    cp "$1" "$ROOT/root/holdfast.deb"

    say "upgrading from a release that had node.toml"
    older_package
    quietly inside apt-get install -y /root/older.deb
    echo '# ours' >>"$ROOT$NODE"
    quietly inside apt-get install -y /root/holdfast.deb
    is_installed || die "the upgrade is incomplete"
    [ "$(tail -n 1 "$ROOT$NODE")" = '# ours' ] || die "the upgrade has changed node.toml"
    quietly inside apt-get remove -y holdfast
    [ "$(tail -n 1 "$ROOT$NODE")" = '# ours' ] || die "removing the package has changed node.toml"
    touch "$ROOT/etc/holdfast/keys"
    quietly inside apt-get purge -y holdfast
    [ ! -e "$ROOT/etc/holdfast" ] || die "purging the package has left /etc/holdfast"

    say "installing the package there"
    quietly inside apt-get install -y /root/holdfast.deb
    [ "$(stat -c %a "$ROOT/etc/holdfast")" = 700 ] || die "/etc/holdfast does not have mode 0700"
    [ ! -e "$ROOT$NODE" ] || die "the package configures a node"
    inside holdfast --version
    inside holdfast-perf --version
    check_manual /usr/share/doc/holdfast
    inside install -m 600 "$EXAMPLE" "$NODE"
    sed -i "s/^secret = \"\"/secret = \"$(inside openssl rand -hex 32)\"/" "$ROOT$NODE"
    inside holdfast check -c "$NODE"
    say "holdfast lab"
    inside sh -c 'holdfast lab up && holdfast lab down'
    for vdev in net_af_packet net_tap net_memif; do
        say "holdfast lab report --vdev $vdev"
        inside holdfast lab report --vdev "$vdev" --duration 1
    done
    say "holdfast try"
    inside holdfast try
    test_bond "$EXAMPLE"
    say "the package works"
)

# test_tarball TARBALL CODENAME
test_tarball() (
    temporary_root
    bootstrap "$2"
    tar -xzf "$1" -C "$ROOT/usr/local" --strip-components=1
    inside holdfast --version
    check_manual /usr/local/share/doc/holdfast
    quietly inside apt-get install -y --no-install-recommends iproute2 ethtool nftables curl jq openssl procps redis-tools
    [ -z "$(find "$ROOT/usr" -name 'librte_*')" ] || die "DPDK is installed in the test system"
    # EAL would fail to start if it tried to load this invalid plugin.
    plugins=$(grep -aoP 'DPDK_PLUGIN_PATH=\K[[:graph:]]+' "$(cc -print-file-name=librte_eal.a)")
    install -D /dev/null "$ROOT$plugins/librte_net_invalid.so"
    inside holdfast try
    test_bond /usr/local/share/doc/holdfast/examples/node.toml
    say "the tarball works on Debian $2"
)

# check_manual DIRECTORY: daemon/tests/docs checks the links of the staged manual, so all of its files must have been installed.
check_manual() {
    local missing
    missing=$(diff -rq "$BIN/package/manual" "$ROOT$1" | grep -vF "Only in $ROOT" || true)
    [ -z "$missing" ] || die "the installed manual is incomplete: $missing"
}

# test_bond EXAMPLE: runs the example node on a bond of TAP devices, in a private network namespace.
test_bond() {
    say "a node on a bond"
    install -m 600 /dev/null "$ROOT/root/bond.toml"
    sed -e "s/^secret = \"\"/secret = \"$(inside openssl rand -hex 32)\"/" -e 's/"packet_socket"/"net_tap"/' \
        -e 's/"eth1"/["m0", "m1"]\nbond = "active-backup"/' "$ROOT$1" >"$ROOT/root/bond.toml"
    declare -f say die until_true bond_is lose_bond_members >"$ROOT/root/bond.sh"
    quietly inside unshare --net bash -ec '. /root/bond.sh; lose_bond_members'
}

lose_bond_members() {
    ip link set lo up
    holdfast run -c /root/bond.toml &
    trap 'kill -KILL $!' EXIT
    until_true 60 "both members to be up" bond_is 'map(.up) == [true, true]'
    ip link set m0 carrier off
    until_true 30 "m1 to replace m0" bond_is 'map(.up, .active) == [false, false, true, true]'
    ip link set m0 carrier on
    ip link set m1 carrier off
    until_true 30 "m0 to replace m1" bond_is 'map(.up, .active) == [true, true, false, false]'
}

bond_is() { holdfast status --json | jq -en "input.details.ports[0].members | $1"; }
