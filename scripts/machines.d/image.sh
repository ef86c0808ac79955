# The disk that all machines begin with: a Debian with its own kernel, and with what the package needs but without the
# package. Sourced by machines.
# shellcheck shell=bash disable=SC2154

# Debian's packages in it, beside those that holdfast depends on.
CONTENTS=(
    linux-image-amd64 initramfs-tools systemd-sysv dbus udev kmod openssh-server ca-certificates
    pciutils iproute2 iputils-ping ethtool tcpdump curl jq openssl procps less python3-apt xz-utils
)

# image PACKAGE: makes $DISK, unless it is there and was made in the same way for a package with the same needs.
image() {
    local recipe
    # The snapshots of the booted machines depend on their hardware.
    recipe=$({ cat "$REPO"/scripts/machines.d/{image,hardware}.sh && dpkg-deb -f "$1" Depends; } | sha256sum)
    [ "$(cat "$DISK/recipe" 2>/dev/null)" != "$recipe" ] || return 0
    say "building the Debian disk image (needed only once; this takes several minutes)"
    install_missing debootstrap
    rm -rf --one-file-system "$MACHINES_DIR"
    local root=$DISK/root
    mkdir -p "$root"
    quietly debootstrap --variant=minbase bookworm "$root"
    # The machine's own way to packages.
    rm "$root/etc/apt/sources.list"
    cp -a /etc/apt/. "$root/etc/apt/"
    cp --remove-destination /etc/resolv.conf "$root/etc/"
    # Nothing is started in here.
    printf '#!/bin/sh\nexit 101\n' >"$root/usr/sbin/policy-rc.d"
    chmod +x "$root/usr/sbin/policy-rc.d"
    cp "$1" "$root/root/holdfast.deb"
    quietly inside "$root" apt-get update
    quietly inside "$root" apt-get install -y --no-install-recommends "${CONTENTS[@]}"
    quietly inside "$root" apt-get install -y --no-install-recommends /root/holdfast.deb
    quietly inside "$root" apt-get purge -y holdfast
    settings "$root"
    cp "$root"/boot/vmlinuz-* "$DISK/vmlinuz"
    cp "$root"/boot/initrd.img-* "$DISK/initrd"
    quietly mkfs.ext4 -q -F -d "$root" "$DISK/root.raw" 6G
    qemu-img convert -O qcow2 "$DISK/root.raw" "$DISK/root.qcow2"
    rm -rf --one-file-system "$root" "$DISK/root.raw"
    echo "$recipe" >"$DISK/recipe"
}

inside() { # inside ROOT COMMAND…
    chroot "$1" /usr/bin/env -i HOME=/root PATH=/usr/sbin:/usr/bin:/sbin:/bin TERM=dumb DEBIAN_FRONTEND=noninteractive "${@:2}"
}

quietly() { # quietly COMMAND…: says what it said only if it fails
    local said
    said=$("$@" 2>&1 </dev/null) || die "'$*' failed: $(tail -n 20 <<<"$said")"
}

settings() {
    local root=$1
    # The initrd is read by a processor that may be emulated: it has only what finds the disk.
    sed -i 's/^MODULES=.*/MODULES=list/' "$root/etc/initramfs-tools/initramfs.conf"
    printf 'virtio_pci\nvirtio_blk\next4\n' >>"$root/etc/initramfs-tools/modules"
    quietly inside "$root" update-initramfs -u
    quietly inside "$root" apt-get clean
    rm "$root/usr/sbin/policy-rc.d" "$root/root/holdfast.deb" "$root/etc/resolv.conf" "$root"/etc/ssh/ssh_host_*
    # One key instead of three, which take an emulated processor half a minute.
    ssh-keygen -q -t ed25519 -N '' -f "$root/etc/ssh/ssh_host_ed25519_key"
    ssh-keygen -q -t ed25519 -N '' -f "$DISK/key"
    install -D -m 600 "$DISK/key.pub" "$root/root/.ssh/authorized_keys"
    echo '/dev/vda / ext4 defaults 0 1' >"$root/etc/fstab"
    : >"$root/etc/machine-id"
    # The kernel's command line names the machine.
    rm -f "$root/etc/hostname"
    cat >"$root/etc/systemd/network/10-management.network" <<END
[Match]
MACAddress=$(management_mac 1) $(management_mac 2) $(management_mac 3)
[Network]
DHCP=ipv4
LinkLocalAddressing=no
END
    quietly inside "$root" systemctl enable systemd-networkd ssh
    # Setting the clock of a resumed machine would trigger these timers, whose jobs hold the dpkg lock.
    quietly inside "$root" systemctl mask apt-daily.timer apt-daily-upgrade.timer
}
