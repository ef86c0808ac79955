# The virtual devices that a lab can use. This file is sourced by lab, demo and report.
# shellcheck shell=bash

# profile_of VDEV: prints the profile for the name of a driver or a profile.
profile_of() {
    case $1 in
    net_af_packet | af_packet_dpdk) echo af_packet_dpdk ;;
    net_tap | tap) echo tap ;;
    packet_socket | af_packet) echo af_packet ;;
    *) die "invalid --vdev '$1': expected 'net_af_packet', 'net_tap' or 'packet_socket'" ;;
    esac
}

# lab_profile_of VDEV: like profile_of, but also accepts net_memif, to which only a DPDK program can connect.
lab_profile_of() {
    case $1 in
    net_memif | memif) echo memif ;;
    *) (profile_of "$1") 2>/dev/null ||
        die "invalid --vdev '$1': expected 'net_af_packet', 'net_tap', 'net_memif' or 'packet_socket'" ;;
    esac
}

# Prints the drivers that node a has opened.
print_drivers() {
    "$HOLDFAST" status --json -s "$LAB_DIR/a.sock" | jq -r '
        def describe: if . == "packet_socket" then "the built-in packet socket" else "the DPDK driver \(.)" end;
        [.details.ports[].driver | describe] | if .[0] == .[1]
            then "The LAN and the replication link use \(.[0])."
            else "The LAN uses \(.[0]), and the replication link uses \(.[1])." end'
}
