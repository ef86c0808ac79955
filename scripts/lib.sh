# Shared by the scripts of this folder; sourced, never run.
# shellcheck shell=bash

set -euo pipefail

REPO=$(cd "${BASH_SOURCE[0]%/*}/.." && pwd)
TARGET=${CARGO_TARGET_DIR:-$REPO/target}
# The Cargo profile whose binaries the scripts run. `dev` has all assertions.
HOLDFAST_PROFILE=${HOLDFAST_PROFILE:-release}
PROFILE_DIR=$TARGET/$HOLDFAST_PROFILE
[ "$HOLDFAST_PROFILE" != dev ] || PROFILE_DIR=$TARGET/debug
# `holdfast lab` and `holdfast try` say where they are installed.
BIN=${HOLDFAST_BIN:-$PROFILE_DIR}
HOLDFAST=$BIN/holdfast
PROBE=$BIN/holdfast-probe

# Debian's etcd and promtool, if the machine has none: see scripts/setup.
FETCHED=/usr/local/lib/holdfast
ETCD=${ETCD:-$(command -v etcd || echo "$FETCHED/etcd")}

# One place for what the lab leaves on disk; LAB_DIR=… moves it.
LAB_DIR=${LAB_DIR:-/var/tmp/holdfast-lab}

# `--seeds` of the simulation in `scripts/test --lab`. scripts/mutants searches the same worlds.
SIM_WORLDS=${SIM_WORLDS:-240}

say() { printf '%s\n' "$*" >&2; }
die() {
    say "$(basename "$0"): $*"
    exit 1
}

need_root() {
    [ "$EUID" -eq 0 ] || die "root is required for namespaces and raw sockets; run it with sudo"
}

# Puts a toolchain that scripts/setup has just installed on PATH.
use_rust() {
    # shellcheck source=/dev/null
    [ ! -f "$HOME/.cargo/env" ] || . "$HOME/.cargo/env"
}

# install_missing PACKAGE…: those of Debian's packages that the machine lacks.
install_missing() {
    local package missing=()
    for package in "$@"; do
        dpkg-query -W -f='${Status}' "$package" 2>/dev/null | grep -q '^install ok installed' || missing+=("$package")
    done
    [ ${#missing[@]} -gt 0 ] || return 0
    [ "$EUID" -eq 0 ] || die "required packages are missing; as root, run 'apt install ${missing[*]}'"
    say "installing: ${missing[*]}"
    apt-get update -qq
    apt_install "${missing[@]}"
}

# apt_install ARGUMENT…: fails if a conflict would make apt remove an installed package.
apt_install() {
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends --no-remove "$@" >/dev/null
}

# need_programs PROGRAM:PACKAGE…: dies with the command that installs those that the machine lacks.
need_programs() {
    local entry missing=()
    for entry in "$@"; do command -v "${entry%:*}" >/dev/null || missing+=("${entry#*:}"); done
    [ ${#missing[@]} -eq 0 ] || die "required programs are missing; on Debian or Ubuntu, run 'apt install ${missing[*]}'"
}

# until_true SECONDS WHAT COMMAND…: polls COMMAND until it succeeds; dies naming WHAT at the deadline.
until_true() {
    local seconds=$1 what=$2 deadline
    shift 2
    deadline=$(($(date +%s%N) + seconds * 1000000000))
    until "$@" >/dev/null 2>&1; do
        [ "$(date +%s%N)" -lt "$deadline" ] || die "timed out after ${seconds} s waiting for $what"
        sleep 0.02
    done
}

# signal_process NODE SIGNAL: without the checks of `lab freeze`, which take longer than a short pause.
signal_process() {
    local pid
    read -r pid _ <"$LAB_DIR/$1.pid"
    kill "-$2" "$pid"
}

# write_idle own|share|doze|rest|nap FILE: keys of a profile, for one with a core of its own, for one who shares it,
# for one who shares it and waits for a single packet, for one who leaves most of it to another program, and for one who
# has next to nothing to do.
write_idle() {
    local sleep='[idle]\nstrategy = "sleep"\nyield_polls = 0\n'
    case $1 in
    own) printf '[idle]\nstrategy = "spin"\n' ;;
    share) printf '%bspin_polls = 16\nsleep_us = 30\n' "$sleep" ;;
    doze) printf '%bspin_polls = 0\nsleep_us = 5\n' "$sleep" ;;
    rest) printf '%bspin_polls = 2\nsleep_us = 100\n' "$sleep" ;;
    nap) printf '%bspin_polls = 0\nsleep_us = 1000\n' "$sleep" ;;
    esac >"$2"
}

# Microseconds as a readable duration.
readable_us() {
    awk -v us="$1" 'BEGIN { if (us < 1000) printf "%d us", us; else if (us < 1e6) printf "%.1f ms", us / 1e3;
        else printf "%.2f s", us / 1e6 }'
}
