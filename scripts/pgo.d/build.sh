# The instrumented and the optimized build. Sourced by scripts/pgo.
# shellcheck shell=bash

# A second target directory, so that the usual one always holds a plain build.
PGO=$(realpath -m "$TARGET/pgo")
INSTRUMENTED=$PGO/holdfast-instrumented
OPTIMIZED=$PGO/release/holdfast

# The crates of the packet path. The profile must yield hot functions in each of the first list.
HOT_CRATES=(engine replication runner worker)
PROFILED_CRATES=("${HOT_CRATES[@]}" dpdk fastpath worker-config)

# Makes the plain build, and discards all results if it has changed.
prepare_builds() {
    "$REPO/scripts/setup" holdfast holdfast-perf holdfast-probe echo-server forward-rate tls-load
    use_rust
    find_profdata

    local checksum
    checksum=$(cat "$HOLDFAST" "$BIN/holdfast-perf" "$PROBE" | sha256sum)
    ! grep -qsxF "$checksum" "$PGO/plain.sha256" || return 0

    # The copy provides the other programs and the compiled third-party crates.
    rm -rf "$PGO"
    mkdir -p "$PGO"
    cp -a --reflink=auto "$BIN" "$PGO"
    rm -f "$OPTIMIZED" "$OPTIMIZED-static"
    echo "$checksum" >"$PGO/plain.sha256"
}

# Sets PROFDATA. The format of a raw profile depends on the major version of the compiler's LLVM.
find_profdata() {
    local version
    version=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
    PROFDATA=llvm-profdata-$version
    ! command -v "$PROFDATA" >/dev/null || return 0

    if apt-cache show "llvm-$version" 2>/dev/null | grep ^Package: >/dev/null; then
        install_missing "llvm-$version"
    else
        rustup component add llvm-tools || die "cannot find $PROFDATA; install LLVM $version"
        PROFDATA=$(rustc --print target-libdir)/../bin/llvm-profdata
    fi
}

# Cargo does not notice the flags that a wrapper adds, so the affected crates are removed first.
rebuild() {
    local -x CARGO_TARGET_DIR=$PGO RUSTC_WRAPPER=$REPO/scripts/pgo.d/rustc
    # The compiler's name for a package has underscores in place of hyphens.
    local -x PGO_CRATES=${PROFILED_CRATES[*]//-/_}

    cargo clean --quiet --release "${PROFILED_CRATES[@]/#/--package=}"
    "$REPO/scripts/setup" holdfast
}

step_instrument() {
    PGO_PROFILE='' rebuild
    mv "$OPTIMIZED" "$INSTRUMENTED"
}

step_optimize() {
    "$PROFDATA" merge --output "$PGO/merged.profdata" "$PGO/raw"
    PGO_PROFILE=$PGO/merged.profdata STATIC_HOLDFAST=$OPTIMIZED-static rebuild

    local crate
    for crate in "${HOT_CRATES[@]}"; do need_hot_functions "$PGO/release/deps/lib$crate"-*.rlib; done
}

# need_hot_functions LIBRARY: the compiler silently ignores a profile whose symbols or checksums do not match. Only a
# profile that does match makes it place functions in `.text.hot` sections.
need_hot_functions() {
    local count
    count=$(objdump --section-headers "$1" | grep -c ' \.text\.hot\.') ||
        die "the profile matches no hot function of $1; remove $PGO and try again"
    say "${1##*/}: $count hot functions"
}
