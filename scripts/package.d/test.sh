# Tests the package with the system's DPDK in a clean Debian system, and has the checks for all packages. Sourced by package.
# shellcheck shell=bash

CYCLONEDX_VERSION=11.12.0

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

# test_package CODENAME
test_package() (
    temporary_root
    bootstrap "$1"
    cp "$DEB" "$ROOT/root/holdfast.deb"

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
    check_new_installation
    check_files /usr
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

    record_systemctl
    if [ -d "$STAGE/static" ]; then
        say "moving to the static package, and back"
        cp "$STATIC_DEB" "$ROOT/root/static.deb"
        check_upgrade static apt-get install -y --allow-downgrades /root/static.deb
        check_upgrade system apt-get install -y /root/holdfast.deb
    fi
    check_removal apt-get remove -y holdfast
    say "the package works"
)

# Validates the dependency lists against CycloneDX's schema.
validate_sboms() {
    local venv=$TARGET/tools/cyclonedx-$CYCLONEDX_VERSION
    install_missing python3-venv
    [ -x "$venv/bin/pip" ] || python3 -m venv "$venv"
    quietly "$venv/bin/pip" install --no-compile "cyclonedx-python-lib[json-validation]==$CYCLONEDX_VERSION"

    local file
    for file in "$STAGE"/{static,system}/"$SBOM"; do
        [ -e "$file" ] || continue
        quietly "$venv/bin/python" -c 'import sys
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
sys.exit(JsonStrictValidator(SchemaVersion.V1_5).validate_str(open(sys.argv[1]).read()))' "$file"
        # Only holdfast has rustls, only holdfast-perf has plotters, and only the tests have smoltcp.
        jq -e '[.components[].name] | index("rustls") and index("plotters") and (index("smoltcp") | not)' "$file" >/dev/null ||
            die "$file does not list the programs' crates"
    done
}

check_new_installation() {
    [ "$(stat -c %a "$ROOT/etc/holdfast")" = 700 ] || die "/etc/holdfast does not have mode 0700"
    [ ! -e "$ROOT$NODE" ] || die "the package configures a node"
}

# check_files PREFIX: daemon/tests/docs checks the links of the staged manual, so all of its files must have been installed.
check_files() {
    local missing file
    missing=$(diff -rq -x LICENSE "$STAGE/common/share/doc/holdfast" "$ROOT$1/share/doc/holdfast" | grep -vF "Only in $ROOT" || true)
    [ -z "$missing" ] || die "the installed manual is incomplete: $missing"

    for file in "$SBOM" share/man/man1/holdfast{,-perf}.1.gz share/bash-completion/completions/holdfast{,-perf} \
        lib/systemd/network/00-holdfast.network; do
        [ -s "$ROOT$1/$file" ] || die "$1/$file is missing"
    done
    for file in holdfast{,@,-witness}.service; do
        grep -q "^ExecStart=$1/bin/holdfast " "$ROOT$1/lib/systemd/system/$file" || die "$file does not start $1/bin/holdfast"
    done
    inside "$1/bin/holdfast" --version
    inside "$1/bin/holdfast-perf" --version
}

# A chroot cannot run systemd, so this replaces systemctl with a script that logs its arguments.
record_systemctl() {
    rm -f "$ROOT/usr/sbin/policy-rc.d"
    printf '#!/bin/sh\necho "$*" >>/root/systemctl.log\n' >"$ROOT/usr/bin/systemctl"
    chmod +x "$ROOT/usr/bin/systemctl"
}

# expect_systemctl ARGUMENTS COMMAND…: apart from reloading the units, the command may call systemctl only with ARGUMENTS.
expect_systemctl() {
    local log=$ROOT/root/systemctl.log
    : >"$log"
    quietly inside sh -c 'mkdir -p /run/systemd/system && exec "$@"' - "${@:2}"
    grep -qx daemon-reload "$log" || die "'${*:2}' did not reload the units"
    [ "$(sed '/^daemon-reload$/d; s/^--system //' "$log")" = "$1" ] || die "'${*:2}' made the wrong calls to systemctl: $(<"$log")"
}

# keeping_state COMMAND…: the command must not change the configuration, its permissions or the stored state.
keeping_state() {
    install -D /dev/null "$ROOT/var/lib/holdfast/register.state"
    echo '# ours' >"$ROOT$NODE"
    chmod 750 "$ROOT/etc/holdfast"
    "$@"
    [ "$(<"$ROOT$NODE")" = '# ours' ] || die "'$*' has changed node.toml"
    [ "$(stat -c %a "$ROOT/etc/holdfast")" = 750 ] || die "'$*' has changed the mode of /etc/holdfast"
    [ -e "$ROOT/var/lib/holdfast/register.state" ] || die "'$*' has deleted the stored state"
}

# check_upgrade static|system COMMAND…: the command must install that build, and leave the services running.
check_upgrade() {
    keeping_state expect_systemctl "" "${@:2}"
    cmp "$STAGE/$1/bin/holdfast" "$ROOT/usr/bin/holdfast" || die "'${*:2}' did not install the $1 build"
    check_files /usr
}

# check_removal COMMAND…: the command must stop the services, which drains the nodes.
check_removal() {
    keeping_state expect_systemctl "stop holdfast.service holdfast@*.service holdfast-witness.service" "$@"
    check_no_files /usr
}

# check_no_files PREFIX
check_no_files() {
    local left
    left=$(find "$ROOT$1"/{bin,lib,share} -name '*holdfast*')
    [ -z "$left" ] || die "the removal has left files: $left"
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
