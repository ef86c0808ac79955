# The last release: the baseline for upgrade tests and API checks. Source it after lib.sh.
# shellcheck shell=bash

LAST_RELEASE=${LAST_RELEASE:-88ad61f}

# export_last_release DIRECTORY: extracts the sources of the last release into DIRECTORY.
export_last_release() {
    git -C "$REPO" cat-file -e "$LAST_RELEASE^{commit}" 2>/dev/null ||
        die "cannot find the release commit $LAST_RELEASE; in a shallow clone, try 'git fetch --unshallow'"
    mkdir -p "$1"
    git -C "$REPO" archive "$LAST_RELEASE" | tar -x -C "$1"
}
