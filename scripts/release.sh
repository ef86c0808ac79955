# The release from which the tests upgrade. Source it after lib.sh.
# shellcheck shell=bash

LAST_RELEASE=${LAST_RELEASE:-e892755e58470bc475771c09929387f75478b49b}

# need_commit COMMIT: fetches the commit if this clone lacks it, which requires its full hash.
need_commit() {
    git -C "$REPO" cat-file -e "$1^{commit}" 2>/dev/null || git -C "$REPO" fetch --quiet origin "$1" ||
        die "cannot find or fetch the release commit $1; use a clone with the full history ('git fetch --unshallow')"
}

# export_release COMMIT DIRECTORY: extracts the sources of a release into DIRECTORY.
export_release() {
    need_commit "$1"
    mkdir -p "$2"
    # With old modification times, Cargo would reuse the artifacts of another release.
    git -C "$REPO" archive "$1" | tar -x --touch -C "$2"
}

# build_release COMMIT OPT-LEVEL NAME: provides the release's binary as $BIN/NAME, and builds it unless it is cached.
build_release() {
    local work=$TARGET/releases cached settings
    need_commit "$1"
    cached=$work/holdfast-$(git -C "$REPO" rev-parse "$1^{commit}")-O$2
    if [ ! -x "$cached" ]; then
        rm -rf "$work/sources"
        export_release "$1" "$work/sources"

        # With today's profile, the shared build directory supplies most dependencies.
        local manifest=(--manifest-path "$work/sources/Cargo.toml")
        awk '/^\[/ { is_dev = /^\[profile\.dev[].]/ } is_dev' "$REPO/Cargo.toml" >"$work/profile.toml"
        mapfile -t settings < <(cargo metadata "${manifest[@]}" --no-deps --format-version 1 |
            jq -r --arg level "$2" '.packages[] | "--config=profile.dev.package.\(.name).opt-level=\($level)"')
        settings=(--config "$work/profile.toml" "${settings[@]}")

        # The wrapper gives the release's own crates separate file names in that directory.
        CARGO_BUILD_BUILD_DIR=$TARGET CARGO_INCREMENTAL=0 RUSTC_WORKSPACE_WRAPPER=/usr/bin/env \
            cargo build "${manifest[@]}" "${settings[@]}" --locked --target-dir "$work" --workspace --bin holdfast
        cp "$work/debug/holdfast" "$cached.new"
        mv "$cached.new" "$cached"
        rm -rf "$work/sources" "$work/debug"
    fi
    ln -f "$cached" "$BIN/$3"
}
