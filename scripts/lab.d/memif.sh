# A pair over net_memif, DPDK's port in shared memory. This file is sourced by lab.
# shellcheck shell=bash

# memif_device NODE INTERFACE: prints the device of a node's port. A LAN port waits for a generator, and node b connects
# to the link of node a.
memif_device() {
    case $1:$2 in
    *:lan0) echo "role=server,socket=$LAB_DIR/lan-$1.memif" ;;
    a:*) echo "role=server,socket=$LAB_DIR/$2.memif" ;;
    *) echo "role=client,socket=$LAB_DIR/$2.memif" ;;
    esac
}

# A pair forms only if its nodes can reach each other on the LAN, but a memif has only two ends. A wire therefore
# connects the LAN ports until the nodes are in sync, and then leaves them to a generator.
pair_over_memif() {
    local node
    ! { settled a && settled b; } || return 0
    for node in a b; do move_interrupt_thread "$node"; done

    # If the pair does not form, 'lab down' finds the wire in this namespace.
    ip netns exec hf-client nice -n -20 "$BIN/holdfast-perf" wire "role=client,socket=$LAB_DIR/lan-"{a,b}.memif \
        >"$LAB_DIR/wire.log" 2>&1 </dev/null &
    note_pid wire $!
    for node in a b; do until_true 30 "node $node to be in sync (see $LAB_DIR/*.log)" settled "$node"; done
    # If node a probed its LAN just before the wire was there, it has switched over.
    until_true 10 "node a to be the primary (see $LAB_DIR/*.log)" return_to_a
    kill_node wire
}

return_to_a() { [ "$(command_primary 2>/dev/null)" = a ] || (command_switchover a) >/dev/null 2>&1; }

# move_interrupt_thread NODE: DPDK's interrupt thread unmaps a memif whose peer has disconnected. That would crash a poll
# loop which it has preempted in the middle of a burst, so it must run on another core.
move_interrupt_thread() {
    local thread
    thread=$(ps -L -o tid=,comm= -p "$(pid_of "$1")" | awk '$2 ~ /intr/ { print $1 }')
    taskset -pc $((($(core_of "$1") + 1) % $(nproc))) "$thread" >/dev/null
}
