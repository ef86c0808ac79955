# Builds and runs the Rust tests for scripts/test. It runs their binaries directly, because `cargo test` would wait for
# Clippy's lock on the build directory.
# shellcheck shell=bash

# Every other package belongs to the product.
TOOL_PACKAGES=(counts fuzz harness perf perf-tools probe random sim)
# The programs that the lab's tests and drills run.
# shellcheck disable=SC2034 # scripts/test uses it.
PROGRAMS=(holdfast holdfast-perf holdfast-probe echo-server drill sim)
# The end-to-end tests mostly wait, so this many labs run at once.
LABS=${LABS:-$((2 * $(nproc) < 8 ? 2 * $(nproc) : 8))}
# A busy virtual machine can stall a node for longer than the lab's default of 50 ms.
export LAB_DETECTION_MS=${LAB_DETECTION_MS:-200}
# The binaries run without Cargo, so they do not get this default from .cargo/config.toml.
export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-0}

# build_tests SET CARGO-ARGUMENT…: records the path and the package directory of each test binary.
build_tests() {
    local list=$WORK/$1.binaries
    cargo build --locked "${@:2}" --message-format json-render-diagnostics |
        jq -r 'select(.executable and .profile.test) | [.executable, (.manifest_path | rtrimstr("/Cargo.toml"))] | @tsv' |
        sort >"$list"
    [ -s "$list" ] || die "cargo reported no test binaries"
}

build_product_tests() { build_tests product --workspace "${TOOL_PACKAGES[@]/#/--exclude=}" --tests; }
build_tool_tests() { build_tests tools "${TOOL_PACKAGES[@]/#/--package=}" --tests; }
# These binaries call `random::seeds`, which selects only some seeds by default.
build_seeded_tests() { build_tests seeded --workspace --test cluster --test pair --test voters; }
# build_e2e PROGRAM…
build_e2e() { build_tests e2e --workspace --test e2e "${@/#/--bin=}"; }

# unit_tests SET TEST-ARGUMENT…
unit_tests() {
    local binary directory
    while IFS=$'\t' read -r binary directory; do
        check env -C "$directory" "$binary" --quiet "${@:2}"
    done <"$WORK/$1.binaries"
}

e2e_tests() {
    [ "$(count_e2e_tests "$@")" -gt 0 ] || die "no end-to-end test matches '$*'"
    check "$(cut -f1 "$WORK/e2e.binaries")" --test-threads "$LABS" "$@"
}

count_e2e_tests() { "$(cut -f1 "$WORK/e2e.binaries")" --list "$@" | grep -c ': test$'; }
