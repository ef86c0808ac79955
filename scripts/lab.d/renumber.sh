# Gives a machine new addresses, as if it had been replaced. This file is sourced by scripts/lab.
# shellcheck shell=bash disable=SC2154

command_renumber() {
    need_up
    local machine=${1:-} new=${2:-} old other
    is_node "$machine" || { [ "$machine" = w ] && has_witness; } ||
        die "renumber: invalid machine '$machine': expected one of '${NODES[*]}', or 'w' if the lab has a witness"
    [[ $new == [3-9][0-9] ]] || die "renumber: invalid host number '$new': expected 30 to 99"
    old=$(host_of "$machine")
    [ "$old" != "$new" ] || return 0
    ! is_running "$machine" || die "renumber: $machine is running; run 'lab kill $machine' first"
    for other in "${NODES[@]}" w; do
        [ "$(host_of "$other")" != "$new" ] || die "renumber: $other already has the host number $new; choose another"
    done
    echo "$new" >"$LAB_DIR/$machine.host"
    if is_host_mode; then
        in_ns "$machine" ip address del "10.77.0.$old/24" dev lan0
        in_ns "$machine" ip address del "fd77::$old/64" dev lan0
        make_host "$machine"
    elif [ "$(register)" != pair ]; then
        local device=mgmt0
        [ "$machine" != w ] || device=mgmt
        in_ns "$machine" ip address del "10.79.0.$old/24" dev "$device"
        in_ns "$machine" ip address add "10.79.0.$new/24" dev "$device"
    fi
    # The files are edited rather than regenerated, so that they keep any other changes.
    for other in "${NODES[@]}" w; do
        [ ! -e "$LAB_DIR/$other.toml" ] ||
            sed -i -E 's#("10\.(7[789]|80)\.0\.|"fd(7[78]|80)::)'"$old"'(["/:])#\1'"$new"'\4#g' "$LAB_DIR/$other.toml"
    done
}
