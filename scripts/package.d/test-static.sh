# Tests the tarball and the packages of the static build in clean Debian systems. Sourced by package, after test.sh.
# shellcheck shell=bash

# test_static CODENAME
test_static() (
    temporary_root
    bootstrap "$1"
    cp "$STATIC_DEB" "$ROOT/root/holdfast.deb"
    cp "$RPM" "$ROOT/root/holdfast.rpm"

    # The package comes first, so that only its own dependencies are present.
    say "installing the static Debian package"
    quietly inside apt-get install -y /root/holdfast.deb
    [ -z "$(find "$ROOT/usr" -name 'librte_*')" ] || die "DPDK is installed in the test system"
    check_new_installation
    check_files /usr
    inside holdfast try

    quietly inside apt-get install -y --no-install-recommends rpm
    record_systemctl
    test_static_deb
    test_tarball
    [ "$1" != bookworm ] || test_oldest_glibc
    test_rpm
    say "the tarball and the static packages work on Debian $1"
)

test_static_deb() {
    say "upgrading and removing the static Debian package"
    stage_older
    build_deb "$STAGE/older" "$ROOT/root/holdfast_0.0.1-0static1_$(dpkg --print-architecture).deb"
    quietly inside sh -c 'dpkg -i /root/holdfast_0.0.1-*.deb'
    check_upgrade static apt-get install -y /root/holdfast.deb

    check_removal apt-get remove -y holdfast
    quietly inside apt-get purge -y holdfast
    if [ -e "$ROOT/etc/holdfast" ] || [ -e "$ROOT/var/lib/holdfast" ]; then die "the purge has left Holdfast's directories"; fi
}

# Stages another version, which is quick to compress because it has only the smallest program.
stage_older() {
    rm -rf "$STAGE/older" "$STAGE"/holdfast_0.0.1-*
    cp -al "$STAGE/static" "$STAGE/older"
    rm "$STAGE"/older/bin/holdfast{,-perf}
}

test_tarball() {
    local plugins vdev
    say "installing the tarball"
    tar -xzf "$TARBALL" -C "$ROOT/usr/local" --strip-components=1
    check_files /usr/local
    # EAL would fail to start if it tried to load this invalid plugin.
    plugins=$(grep -aoP 'DPDK_PLUGIN_PATH=\K[[:graph:]]+' "$(cc -print-file-name=librte_eal.a)")
    install -D /dev/null "$ROOT$plugins/librte_net_invalid.so"

    inside holdfast try
    # With net_memif, holdfast-perf uses DPDK too.
    for vdev in net_af_packet net_memif; do check_report "$vdev"; done
    test_bond /usr/local/share/doc/holdfast/examples/node.toml
}

# check_report DRIVER
check_report() {
    say "holdfast lab report --vdev $1"
    rm -f "$ROOT/root/report.html"
    inside holdfast lab report --vdev "$1" --duration 1 --html /root/report.html
    grep -q '<svg' "$ROOT/root/report.html" || die "the report has no plots"
}

# Runs the tarball's programs with the oldest supported glibc. The rest of the system needs its own, newer one.
test_oldest_glibc() {
    local prefix=$TARGET/tools/glibc-$OLDEST_GLIBC loader program
    if ! command -v micromamba >/dev/null || [ "$(uname -m)" != x86_64 ]; then
        say "SKIPPED: the run with glibc $OLDEST_GLIBC, which needs x86-64, and micromamba to fetch it from conda-forge"
        return
    fi
    say "running with glibc $OLDEST_GLIBC"
    install_missing patchelf
    [ -e "$prefix/lib/libgcc_s.so.1" ] ||
        quietly micromamba create -y -p "$prefix" --override-channels -c conda-forge "sysroot_linux-64=$OLDEST_GLIBC" libgcc

    # Debian's libgcc needs a newer glibc.
    install -Dt "$ROOT/opt/glibc" "$prefix/lib/libgcc_s.so.1" \
        "$prefix"/x86_64-conda-linux-gnu/sysroot/lib64/{ld-linux-x86-64.so.2,libc.so.6,libm.so.6}
    loader=/opt/glibc/ld-linux-x86-64.so.2
    [[ $(inside "$loader" --version) == *"version $OLDEST_GLIBC"* ]] || die "$prefix does not have glibc $OLDEST_GLIBC"
    for program in /usr/local/bin/holdfast{,-perf,-probe}; do
        patchelf --set-interpreter "$loader" --set-rpath /opt/glibc "$ROOT$program"
        if inside env LD_TRACE_LOADED_OBJECTS=1 "$program" | grep -v -e /opt/glibc/ -e linux-vdso; then
            die "$program still loads the system's libraries"
        fi
    done

    inside holdfast try
    check_report net_af_packet
}

# Follows the manual's steps from the tarball to a package.
test_rpm() {
    local output
    say "replacing the tarball with the RPM"
    # RPM systems lack this wrapper.
    rm "$ROOT/usr/bin/deb-systemd-invoke"
    register_system
    build_rpm "$STAGE/older" 0.0.1 "$ROOT/root/older.rpm"
    output=$(inside rpm --install /root/older.rpm 2>&1) || die "cannot install the RPM: $output"
    [[ $output == *"override this package"* ]] || die "the package did not warn about the tarball's files: $output"
    check_new_installation
    inside bash -ec "$(sed -n '/^rm -rf \/usr\/local/p' docs/install.md)"
    check_no_files /usr/local

    say "upgrading and removing the RPM"
    check_upgrade static rpm --upgrade /root/holdfast.rpm
    quietly inside rpm --verify holdfast
    inside holdfast try
    check_removal rpm --erase holdfast

    rm -r "$ROOT/etc/holdfast"
    expect_systemctl "" rpm --install /root/holdfast.rpm
    check_new_installation
}

# Registers the programs that dpkg has installed, and the oldest glibc that is present, so that rpm can check
# the package's dependencies.
register_system() {
    local libraries=$ROOT/opt/glibc
    [ -d "$libraries" ] || libraries=$ROOT/usr/lib/$(uname -m)-linux-gnu
    cat >"$STAGE/system.spec" <<END
Name: system
Version: 1
Release: 1
Summary: The installed system
License: none
Provides: /bin/sh, ethtool, iproute, nftables, util-linux, rtld(GNU_HASH)
Provides: $(realpath "$libraries"/{ld-linux*,libc.so.6,libm.so.6,libgcc_s.so.1} | /usr/lib/rpm/elfdeps --provides | xargs)
%description
%files
END
    run_rpmbuild "$STAGE/system.spec" "$ROOT/root/system.rpm"
    quietly inside rpm --install /root/system.rpm
}
