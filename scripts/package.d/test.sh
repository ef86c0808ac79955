# Installs the package into a new Debian and runs what it brings. Sourced by package, which has named it in $package.
# shellcheck shell=bash disable=SC2154

need_root
install_missing debootstrap
ROOT=$(mktemp -d /var/tmp/holdfast-package.XXXXXX)
# Debian's own user for downloads reads there.
chmod 755 "$ROOT"
mounted() { awk -v root="$ROOT" '$2 == root || index($2, root "/") == 1 { print $2 }' /proc/mounts | sort -r; }
end() {
    trap - EXIT INT TERM
    local place
    for place in $(mounted); do umount "$place"; done
    [ -n "$(mounted)" ] || rm -rf --one-file-system "$ROOT"
}
trap end EXIT
trap 'exit 130' INT TERM
inside() { chroot "$ROOT" /usr/bin/env -i HOME=/root PATH=/usr/sbin:/usr/bin:/sbin:/bin TERM=dumb DEBIAN_FRONTEND=noninteractive "$@"; }

quietly() { # quietly COMMAND…: says what it said only if it fails
    local said
    said=$("$@" 2>&1 </dev/null) || die "'$*' failed: $(tail -n 20 <<<"$said")"
}

say "bootstrapping a clean Debian system"
# A namespace of its own remounts its root, which therefore has to be a mount.
mount --bind "$ROOT" "$ROOT"
quietly debootstrap --variant=minbase "$(. /etc/os-release && echo "$VERSION_CODENAME")" "$ROOT"
# The machine's own way to packages.
rm "$ROOT/etc/apt/sources.list"
cp -a /etc/apt/. "$ROOT/etc/apt/"
mount --bind /proc "$ROOT/proc"
mount --rbind --make-rslave /sys "$ROOT/sys"
mount --rbind --make-rslave /dev "$ROOT/dev"
cp "$package" "$ROOT/root/holdfast.deb"
printf '#!/bin/sh\nexit 101\n' >"$ROOT/usr/sbin/policy-rc.d"
chmod +x "$ROOT/usr/sbin/policy-rc.d"
quietly inside apt-get update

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
is_installed() { [ "$(inside dpkg-query -W -f='${db:Status-Abbrev}' holdfast)" = 'ii ' ]; }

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
inside install -m 600 "$EXAMPLE" "$NODE"
inside sh -c 'sed -i "s/^secret = \"\"/secret = \"$(openssl rand -hex 32)\"/" /etc/holdfast/node.toml'
inside holdfast check -c "$NODE"
say "holdfast lab"
inside holdfast lab up
inside holdfast lab down
say "holdfast try"
inside holdfast try
say "the package works"
