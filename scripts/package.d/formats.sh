# Turns a staged tree into a Debian package or an RPM. Sourced by package.
# shellcheck shell=bash

SUMMARY="TCP proxy and layer 4 load balancer with stateful failover"
DESCRIPTION="Holdfast proxies and load balances TCP connections, and replicates their state
to a backup node. If the primary node fails, the backup takes over: established
connections stay open and no data is lost."
# The programs of other profiles are large, and their packages are only for tests.
if [ "$HOLDFAST_PROFILE" = release ]; then XZ_LEVEL=6; else XZ_LEVEL=0; fi

# build_deb TREE PACKAGE [DEPENDENCY…]: takes the version and the architecture from the file name.
#
# Both Debian packages are named holdfast, so that replacing one with the other is an upgrade. With two names, apt would
# stop the node, and a later purge of the old package would delete the configuration that the new one uses.
build_deb() {
    local root=$STAGE/${2##*/} version architecture libraries
    IFS=_ read -r _ version architecture <<<"$(basename "$2" .deb)"

    install -d -m 755 "$root" "$root/DEBIAN"
    cp -al "$1" "$root/usr"
    mv "$root/usr/lib" "$root/lib"
    mv "$root"/usr/share/zsh/{site-functions,vendor-completions}
    mv "$root"/usr/share/doc/holdfast/{LICENSE,copyright}
    install -t "$root/DEBIAN" scripts/package.d/{postinst,prerm,postrm}

    # dpkg-shlibdeps runs only in a directory that looks like a source package.
    install -D /dev/null "$STAGE/debian/control"
    libraries=$(env -C "$STAGE" dpkg-shlibdeps --warnings=0 -O "$root"/usr/bin/*)
    # A node configures its interfaces with ip, ethtool and nft. The recommendations are for `holdfast try` and `holdfast lab`.
    cat >"$root/DEBIAN/control" <<END
Package: holdfast
Version: $version
Architecture: $architecture
Maintainer: Holdfast developers
Section: net
Priority: optional
Installed-Size: $(du -sk --apparent-size "$root" | cut -f1)
Depends: ${libraries#*Depends=}$(printf ', %s' "${@:3}" ethtool iproute2 nftables)
Recommends: curl, jq, openssl, procps, redis-tools
Description: $SUMMARY
 ${DESCRIPTION//$'\n'/$'\n' }
END
    dpkg-deb --root-owner-group -Zxz "-z$XZ_LEVEL" --build "$root" "$2" >/dev/null
}

# build_rpm TREE VERSION PACKAGE
build_rpm() {
    run_rpmbuild scripts/package.d/holdfast.spec "$3" --define "tree $1" --define "holdfast_version $2" \
        --define "holdfast_summary $SUMMARY" --define "holdfast_description %{expand:$DESCRIPTION}"
}

# run_rpmbuild SPEC PACKAGE [OPTION…]
run_rpmbuild() {
    quietly rpmbuild -bb --nodeps --define "_topdir $STAGE/rpmbuild" --define "_dbpath $STAGE/rpmbuild/database" \
        --define "_sourcedir $REPO/scripts/package.d" --define "_rpmdir ${2%/*}" --define "_rpmfilename ${2##*/}" \
        --define "_binary_payload w$XZ_LEVEL.xzdio" --define "_buildhost localhost" "${@:3}" "$1"
}
