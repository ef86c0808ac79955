# Links the programs with DPDK's static libraries, and builds the tarball. Sourced by package.
# shellcheck shell=bash

OLDEST_GLIBC=2.34
export STATIC_HOLDFAST=$BIN/holdfast-static STATIC_PERF=$BIN/holdfast-perf-static

# request_static_link PROGRAM MAIN-SOURCE: makes the next build also produce $BIN/PROGRAM-static.
request_static_link() {
    local input
    export RUSTC_WRAPPER=$REPO/scripts/package.d/rustc
    for input in "$BIN/$1" "$REPO"/scripts/package.d/{link-twice,static-drivers.txt}; do
        # Cargo has no option to repeat only the last step of a build.
        [ "$BIN/$1-static" -nt "$input" ] || touch "$2"
    done
}

# check_portable PROGRAM: fails if the program needs more than libgcc and the oldest supported glibc.
check_portable() {
    local headers libraries newest
    headers=$(objdump -p "$1")
    libraries=$(awk '$1 == "NEEDED" && $2 !~ /^(lib(c|m|gcc_s)\.so|ld-linux)/ { print $2 }' <<<"$headers" | xargs)
    [ -z "$libraries" ] || die "$1 needs shared libraries that a host may lack: $libraries"
    newest=$(grep -o 'GLIBC_.*' <<<"$headers" | sort -V | tail -n 1)
    printf '%s\n' "$newest" "GLIBC_$OLDEST_GLIBC" | sort -CV ||
        die "$1 needs $newest, but must run on glibc $OLDEST_GLIBC; 'objdump -T' lists the symbols"
}

# build_tarball TREE TARBALL: the layout is that of /usr/local.
build_tarball() {
    local tree
    tree=$STAGE/$(basename "$2" .tar.gz)
    cp -al "$1" "$tree"
    sed -i 's|/usr/bin/holdfast|/usr/local/bin/holdfast|g' "$tree"/lib/systemd/system/*
    tar -czf "$2" --sort=name --owner=0 --group=0 -C "$STAGE" "${tree##*/}"
}
