# Stages the files that the packages and the tarball install. Sourced by package.
# shellcheck shell=bash

SBOM=share/holdfast/holdfast.cdx.json

# stage_common TREE: everything that does not depend on how DPDK is linked. Paths are relative to the prefix.
stage_common() {
    local share=$1/share doc=$1/share/doc/holdfast units=$1/lib/systemd/system program
    install -Ds "$PROBE" "$1/bin/holdfast-probe"

    mkdir -p "$share"/{bash-completion/completions,zsh/site-functions,fish/vendor_completions.d,doc,holdfast}
    for program in holdfast holdfast-perf; do
        "$BIN/$program" man "$share/man/man1" >&2
        "$BIN/$program" completions bash >"$share/bash-completion/completions/$program"
        "$BIN/$program" completions zsh >"$share/zsh/site-functions/_$program"
        "$BIN/$program" completions fish >"$share/fish/vendor_completions.d/$program.fish"
    done
    gzip --best --no-name "$share"/man/man1/*.1

    install -Dm 644 -t "$units" scripts/package.d/*.service
    install -Dm 644 -t "$1/lib/systemd/network" scripts/package.d/*.network
    # For machines with several nodes, one for each cluster.
    sed 's|holdfast/node.toml|holdfast/%i.toml|' "$units/holdfast.service" >"$units/holdfast@.service"

    scripts/manual --markdown "$doc"
    cp LICENSE "$doc"
    cp scripts/package.d/node.toml "$doc/examples"
    install -Dm 644 -t "$doc/licenses/fonts" perf/assets/*.LICENSE
    install -Dm 644 -t "$doc/licenses/rust" "$(rustc --print sysroot)/share/doc/rust/COPYRIGHT-library.html"
    list_crates >"$STAGE/crates.json"
    crate_notices "$doc/licenses/crates"
}

# stage_build TREE HOLDFAST HOLDFAST-PERF [STATIC-LIBRARY…]: adds one build of the programs to the common files.
stage_build() {
    local tree=$1
    cp -a "$STAGE/common" "$tree"
    install -s "$2" "$tree/bin/holdfast"
    install -s "$3" "$tree/bin/holdfast-perf"
    shift 3

    [ $# -eq 0 ] || library_notices "$tree/share/doc/holdfast/licenses" "$@"
    print_sbom "$@" >"$tree/$SBOM"
    chmod -R u+w,go=rX "$tree"
}

# Prints the third-party crates in the three programs, as Cargo describes them.
list_crates() {
    # Like scripts/setup, this resolves the features for the whole workspace. The programs may use each one's crates.
    cargo tree --locked --workspace --exclude workspace-hack --edges normal,no-proc-macro --prefix depth >"$STAGE/crates.txt"
    cargo metadata --locked --format-version 1 --filter-platform "$(rustc --print host-tuple)" |
        jq --rawfile tree "$STAGE/crates.txt" -f scripts/package.d/crates.jq
}

# crate_notices DIRECTORY: lists the crates, and copies their license files.
crate_notices() {
    local name license directory authors
    jq -r '.[] | ["\(.name)-\(.version)", .license // "see its files", (.manifest_path | rtrimstr("/Cargo.toml")), .authors[]] | @tsv' \
        "$STAGE/crates.json" |
        while IFS=$'\t' read -r name license directory authors; do
            mkdir -p "$1/$name"
            printf '%s\t%s\t%s\n' "$name" "$license" "$authors" >>"$1/INDEX"
            env -C "$directory" find . -type f -iregex '.*/\(licen[cs]e\|copying\|copyright\|notice\)[^/]*' \
                -exec cp --parents -t "$1/$name" {} +
        done
}

# library_notices DIRECTORY PACKAGE…: copies the notices of these Debian packages.
library_notices() {
    local directory=$1 package
    for package in "${@:2}"; do
        install -Dm 644 "/usr/share/doc/$package/copyright" "$directory/${package%-dev}/copyright"
        dpkg-query -W -f='Source code: Debian source package ${source:Package} ${source:Version}\n' "$package" \
            >"$directory/${package%-dev}/SOURCE"
    done
    cp /usr/share/common-licenses/{Apache-2.0,GPL-3,LGPL-2.1,MPL-2.0} "$directory"
}

# print_sbom [STATIC-LIBRARY…]: prints a software bill of materials in CycloneDX format.
print_sbom() {
    local libraries=
    [ $# -eq 0 ] || libraries=$(dpkg-query -W \
        -f='${Package} ${Version} ${Architecture} ${source:Package} ${source:Upstream-Version}\n' "$@")
    jq -f scripts/package.d/sbom.jq --arg version "$VERSION" --arg libraries "$libraries" \
        --arg rust "$(rustc --version | cut -d' ' -f2)" --arg debian "$(sed -n 's/^VERSION_ID="\(.*\)"/\1/p' /etc/os-release)" \
        "$STAGE/crates.json"
}
