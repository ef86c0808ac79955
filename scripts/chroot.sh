# Runs commands in a clean Debian system in the directory $ROOT. Source it after lib.sh.
# shellcheck shell=bash

# Additional bind mounts, as HOST-DIRECTORY:CHROOT-DIRECTORY.
BINDS=()

# quietly COMMAND…: prints the command's output only if it fails.
quietly() {
    local output
    output=$("$@" 2>&1 </dev/null) || die "'$*' failed: $(tail -n 20 <<<"$output")"
}

# inside COMMAND…: each call has a private mount namespace, so removing $ROOT never follows a mount.
inside() {
    unshare --mount bash -ec "$(declare -p ROOT BINDS && declare -f enter_root); enter_root \"\$@\"" - "$@"
}

enter_root() {
    local bind
    # `ip netns exec` remounts the root, which therefore must be a mount point.
    mount --bind "$ROOT" "$ROOT"
    for bind in /proc:/proc /sys:/sys /dev:/dev "${BINDS[@]}"; do
        mount --mkdir --rbind "${bind%:*}" "$ROOT${bind##*:}"
    done
    mount -t tmpfs -o mode=755 tmpfs "$ROOT/run"
    mkdir -m 1777 "$ROOT/run/lock"
    # The tests enter mount namespaces, which resets a process's root to that of the namespace.
    cd "$ROOT" || exit
    mount --no-mtab --move . /
    exec chroot . /usr/bin/env -i HOME=/root LANG=C.UTF-8 TERM=dumb DEBIAN_FRONTEND=noninteractive \
        PATH=/root/.cargo/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$@"
}

# temporary_root: sets ROOT to a new directory, which is removed when the current shell or subshell exits.
temporary_root() {
    ROOT=$(mktemp -d /var/tmp/holdfast-chroot.XXXXXX)
    trap 'rm -rf --one-file-system "$ROOT"' EXIT
    trap 'exit 130' INT TERM
}

# bootstrap CODENAME: installs a minimal system in $ROOT.
bootstrap() {
    local path
    install_missing debootstrap
    say "bootstrapping Debian $1"
    # apt downloads as an unprivileged user.
    install -d -m 755 "$ROOT"
    quietly unshare --mount debootstrap --variant=minbase "$1" "$ROOT"
    # Use the host's network settings for downloads.
    for path in /etc/hosts /usr/local/share/ca-certificates; do
        [ ! -e "$path" ] || cp -rL --parents "$path" "$ROOT"
    done
    apt-config dump Acquire::http Acquire::https Acquire::Retries >"$ROOT/etc/apt/apt.conf.d/90host"
    echo force-unsafe-io >"$ROOT/etc/dpkg/dpkg.cfg.d/no-sync"
    # Packages must not start services.
    printf '#!/bin/sh\nexit 101\n' >"$ROOT/usr/sbin/policy-rc.d"
    chmod +x "$ROOT/usr/sbin/policy-rc.d"
    quietly inside apt-get update
}
