# Builds the tarball with DPDK linked statically. Sourced by package.
# shellcheck shell=bash

OLDEST_GLIBC=2.34
export STATIC_HOLDFAST=$BIN/holdfast-static

# Makes the next build also produce $STATIC_HOLDFAST.
request_static_link() {
    local input
    export RUSTC_WRAPPER=$REPO/scripts/package.d/rustc
    for input in "$HOLDFAST" "$REPO/scripts/package.d/link-twice"; do
        # Cargo has no option to repeat only the last step of a build.
        [ "$STATIC_HOLDFAST" -nt "$input" ] || touch "$REPO/daemon/src/main.rs"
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

# library_notices DIRECTORY: copies the notices of the C libraries in link-twice, and of Rust's standard library.
library_notices() {
    local package
    for package in libdpdk-dev libbsd-dev libnuma-dev libatomic1; do
        install -Dm 644 "/usr/share/doc/$package/copyright" "$1/${package%-dev}/copyright"
        dpkg-query -W -f='Source code: Debian source package ${source:Package} ${source:Version}\n' "$package" \
            >"$1/${package%-dev}/SOURCE"
    done
    cp /usr/share/common-licenses/{Apache-2.0,GPL-3,LGPL-2.1,MPL-2.0} "$1"
    install -Dm 644 -t "$1/rust" "$(rustc --print sysroot)/share/doc/rust/COPYRIGHT-library.html"
}

# crate_notices DIRECTORY: lists the crates that the programs depend on, and copies their license files.
crate_notices() {
    local used name license directory authors
    used=$(cargo tree --locked -p holdfast -p probe --edges normal,no-proc-macro --prefix none | awk '{ print $1, $2 }')
    cargo metadata --locked --format-version 1 --filter-platform "$(rustc --print host-tuple)" |
        jq -r --arg used "$used" '.packages[] | select(.source and ("\(.name) v\(.version)" | IN($used | split("\n")[])))
            | ["\(.name)-\(.version)", .license // "see its files", (.manifest_path | rtrimstr("/Cargo.toml")), .authors[]] | @tsv' |
        while IFS=$'\t' read -r name license directory authors; do
            mkdir -p "$1/$name"
            printf '%s\t%s\t%s\n' "$name" "$license" "$authors" >>"$1/INDEX"
            env -C "$directory" find . -type f -iregex '.*/\(licen[cs]e\|copying\|copyright\|notice\)[^/]*' \
                -exec cp --parents -t "$1/$name" {} +
        done
}

# build_tarball GENERATED-FILES TARBALL: the layout is that of /usr/local.
build_tarball() {
    local made=$1 tree doc program
    tree=$made/$(basename "$2" .tar.gz) doc=$tree/share/doc/holdfast
    install -Ds "$STATIC_HOLDFAST" "$tree/bin/holdfast"
    # holdfast-perf is omitted because its plots need glibc 2.35.
    install -s "$PROBE" "$tree/bin"
    for program in "$tree"/bin/*; do check_portable "$program"; done

    install -Dm 644 -t "$tree/lib/systemd/system" scripts/package.d/*.service "$made"/*.service
    install -Dm 644 -t "$tree/lib/systemd/network" scripts/package.d/*.network
    sed -i 's|/usr/bin/holdfast|/usr/local/bin/holdfast|g' "$tree"/lib/systemd/system/*
    install -Dm 644 -t "$tree/share/man/man1" "$made"/man/*
    rm "$tree"/share/man/man1/holdfast-perf*
    install -Dm 644 -t "$tree/share/bash-completion/completions" "$made/bash/holdfast"
    install -Dm 644 -t "$doc" LICENSE
    cp -r "$made/manual/." "$doc"
    cp scripts/package.d/node.toml "$doc/examples"
    library_notices "$doc/licenses"
    crate_notices "$doc/licenses/crates"
    tar -czf "$2" --sort=name --owner=0 --group=0 --mode=u+w,go=rX -C "$made" "${tree##*/}"
}
