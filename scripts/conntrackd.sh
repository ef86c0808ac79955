# A load balancer pair of nftables, conntrackd and keepalived on the machines of `lab up --host`. Sourced by scripts/bench
# and by the drill `outages`. Needs lib.sh, $WORK and $VIP.
# shellcheck shell=bash

. "$REPO/scripts/haproxy.sh"

# start_conntrackd_pair DETECTION-MS RULES: RULES are the DNAT rules for packets to the VIP. Node a becomes active.
start_conntrackd_pair() {
    local node
    write_conntrackd_config a 10.77.0.1 10.77.0.2
    write_conntrackd_config b 10.77.0.2 10.77.0.1
    # With equal priorities, the master would yield to a deaf backup that has the higher address.
    write_vrrp_config a "$1" 150
    write_vrrp_config b "$1" 100
    for node in a b; do load_nat_rules "$node" "$2"; done

    boot_conntrackd a
    until_true 10 "node a to acquire the VIP (see $WORK/keepalived-a.log)" has_vip a
    boot_conntrackd b
}

# boot_conntrackd NODE
boot_conntrackd() {
    rm -f "$WORK"/{keepalived,vrrp}-"$1".pid "$WORK/conntrackd-$1".{lock,sock}
    run_on "$1" conntrackd conntrackd -C "$WORK/conntrackd-$1.conf"
    until_true 10 "conntrackd to start (see $WORK/conntrackd-$1.log)" test -S "$WORK/conntrackd-$1.sock"
    run_on "$1" keepalived keepalived --vrrp --dont-fork --log-console --use-file "$WORK/keepalived-$1.conf" \
        --pid "$WORK/keepalived-$1.pid" --vrrp_pid "$WORK/vrrp-$1.pid"
}

# load_nat_rules NODE RULES
load_nat_rules() {
    # Sequence numbers are not replicated, so the window check must be liberal. Loose tracking lets a connection that was
    # not replicated continue, if it gets the same backend and source port again.
    ip netns exec "hf-$1" sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.{all,lan0}.send_redirects=0 \
        net.netfilter.nf_conntrack_tcp_{be_liberal,loose}=1 net.netfilter.nf_conntrack_events=1

    # Without the last chain, the host would reset a connection whose state has not arrived.
    ip netns exec "hf-$1" nft -f - <<NFT
table ip balancer {
    chain services {
        $2
    }
    chain prerouting { type nat hook prerouting priority dstnat; ip daddr $VIP jump services; }
    chain postrouting { type nat hook postrouting priority srcnat; ct status dnat snat to $VIP; }
    chain input { type filter hook input priority filter; ip daddr $VIP ip protocol tcp drop; }
}
NFT
}

# write_conntrackd_config NODE ADDRESS PEER-ADDRESS: FTFW retransmits lost messages. Without the external cache, the
# backup's kernel has the connections before the takeover. The buffers are large enough for a full resynchronization.
write_conntrackd_config() {
    cat >"$WORK/conntrackd-$1.conf" <<CONF
Sync {
    Mode FTFW {
        DisableExternalCache yes
        StartupResync yes
    }
    UDP {
        IPv4_address $2
        IPv4_Destination_Address $3
        Port 3780
        Interface lan0
        SndSocketBuffer 33554432
        RcvSocketBuffer 33554432
        Checksum yes
    }
}
General {
    Systemd no
    HashSize 262144
    HashLimit 1048576
    NetlinkBufferSize 33554432
    NetlinkBufferSizeMaxGrowth 134217728
    LockFile $WORK/conntrackd-$1.lock
    UNIX {
        Path $WORK/conntrackd-$1.sock
    }
    Filter From Kernelspace {
        Protocol Accept {
            TCP
        }
    }
}
CONF
}

# write_vrrp_config NODE DETECTION-MS PRIORITY: at priority 100, a backup waits for 3.6 intervals (RFC 5798, section 6.1). A new
# master loads its kernel's connections into conntrackd, so that it can send them to a returning peer.
write_vrrp_config() {
    cat >"$WORK/keepalived-$1.conf" <<CONF
global_defs {
    vrrp_version 3
    script_user root
}
vrrp_instance vip {
    state BACKUP
    nopreempt
    interface lan0
    virtual_router_id 51
    priority $3
    advert_int $(awk -v ms="$2" 'BEGIN { printf "%.2f", ms / 3600 }')
    notify_master "$(command -v conntrackd) -C $WORK/conntrackd-$1.conf -R"
    virtual_ipaddress {
        $VIP/24
    }
}
CONF
}
