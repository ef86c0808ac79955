# Installs pinned development tools on first use. Source it after lib.sh.
# shellcheck shell=bash

TOOLS=$TARGET/tools

# need_cargo_tool NAME VERSION: puts this version of the tool on PATH. Other installed versions are left untouched.
need_cargo_tool() {
    local name=$1 version=$2
    use_rust
    PATH=$TOOLS/bin:$PATH
    [[ $("$name" --version 2>/dev/null) != "$name "?(v)"$version" ]] || return 0
    say "installing: $name $version (this takes several minutes)"
    # Optimization would add far more build time than it saves in run time.
    CARGO_PROFILE_RELEASE_OPT_LEVEL=0 CARGO_PROFILE_RELEASE_LTO=off CARGO_PROFILE_RELEASE_CODEGEN_UNITS=16 \
        cargo install --quiet --locked --force --root "$TOOLS" --version "$version" "$name"
    hash -r
}

# need_python_tool NAME VERSION: installs this version of the tool as $TOOLS/python/bin/NAME.
need_python_tool() {
    local name=$1 version=$2 venv=$TOOLS/python
    [ "$("$venv/bin/$name" --version 2>/dev/null | cut -d' ' -f2)" != "$version" ] || return 0
    if ! "$venv/bin/pip" --version >/dev/null 2>&1; then
        install_missing python3-venv
        python3 -m venv --clear "$venv"
    fi
    say "installing: $name $version"
    "$venv/bin/pip" install --quiet --disable-pip-version-check --no-compile "$name==$version"
}
