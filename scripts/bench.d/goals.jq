# The numbered goals, which are deprecated in favor of comparisons.sh. They remain for `--only NUMBER` and for the
# `goals` field of the JSON output. The input is the statistics of all measurements by name.
# $machine.clock_ghz turns time into cycles; $quick means that a goal with a number of its own is not judged.

def median($name): .[$name].median;
def ratio($a; $b): median($a) as $a | median($b) as $b | if $a and $b and $b > 0 then $a / $b else null end;
def lowest(values): [values] | if any(. == null) then null else min end;
def to_best($who; $what): median($who + "_" + $what) as $own
    | [median("haproxy_" + $what), median("stream_" + $what)] | if $own and all then $own / max else null end;
def us_each($name): median($name) | if . and . > 0 then 1e6 / . else null end;
def at_least($target): {target: $target, relation: ">=", met: (if .value == null then null else .value >= $target end)};
def at_most($target): {target: $target, relation: "<=", met: (if .value == null then null else .value <= $target end)};
def unjudged: {target: null, relation: null, met: null};
def behind($names): . as $all | [$names[] | select($all[.]) | {(.): $all[.]}] | add // {};

# goal(number; part; what; unit; value; judgement; measurements)
def goal($number; $part; $what; $unit; value; judgement; $names):
    . as $all | {goal: $number, part: $part, what: $what, unit: $unit, value: value}
    | . + judgement | . + {runs: ($all | behind($names))};

[
    goal(1; "rate"; "RPC rate over memif / testpmd csum packet rate"; "ratio"; ratio("memif_rpc"; "csum_packets");
        at_least(0.5); ["memif_rpc", "csum_packets", "macswap_packets"]),
    goal(1; "time"; "time per RPC over memif"; "ns"; us_each("memif_rpc") | if . then . * 1000 else null end;
        unjudged; ["memif_rpc", "memif_busy"]),
    goal(1; "cycles"; "cycles per RPC over memif"; "cycles";
        us_each("memif_rpc") | if . and $machine.clock_ghz then . * 1000 * $machine.clock_ghz else null end;
        unjudged; ["memif_rpc"]),
    goal(2; "rpc"; "RPC rate, pair / single node"; "ratio"; ratio("pair_rpc"; "memif_rpc");
        at_least(0.85); ["pair_rpc", "memif_rpc"]),
    goal(2; "busy"; "RPC rate limited by node a's CPU only, pair / single node"; "ratio"; ratio("memif_busy"; "pair_busy");
        unjudged; ["memif_busy", "pair_busy"]),
    goal(2; "bulk"; "bulk throughput, pair / single node, worse direction"; "ratio";
        lowest(ratio("pair_down"; "memif_down"), ratio("pair_up"; "memif_up"));
        at_least(0.9); ["pair_down", "memif_down", "pair_up", "memif_up"]),
    (median("link_round_trip") as $link
    | goal(2; "latency"; "latency added by replication (max of client and gate)"; "us";
        median("pair_low_load") as $pair | median("memif_low_load") as $solo | median("pair_gate") as $gate
        | if $pair and $solo and $gate then [$pair - $solo, $gate] | max else null end;
        if $link then at_most($link + 5) else {target: null, relation: "<=", met: null} end;
        ["pair_low_load", "memif_low_load", "pair_gate", "link_round_trip"])),
    goal(3; "core"; "RPC rate, Holdfast over memif / echo-server over veth"; "ratio"; ratio("memif_rpc"; "echo_rpc");
        at_least(30); ["memif_rpc", "echo_rpc"]),
    goal(3; "veth"; "RPC rate, Holdfast over af_packet / echo-server over veth"; "ratio"; ratio("veth_rpc"; "echo_rpc");
        at_least(1); ["veth_rpc", "echo_rpc"]),
    goal(3; "http"; "HTTP rate, Holdfast over af_packet / nginx over veth"; "ratio"; ratio("veth_http"; "nginx_http");
        at_least(1); ["veth_http", "nginx_http"]),
    goal(3; "tap"; "RPC rate over tap (F-Stack: 57,000 to 63,000)"; "requests/s"; median("tap_rpc");
        at_least(120000); ["tap_rpc"]),
    goal(3; "ping"; "median ping-pong latency, af_packet / echo-server"; "ratio"; ratio("veth_ping"; "echo_ping");
        at_most(1); ["veth_ping", "echo_ping"]),
    goal(4; "crr"; "CPU time per complete connection over memif"; "us"; us_each("memif_crr");
        at_most(3); ["memif_crr"]),
    goal(5; "1500"; "bulk throughput over memif, MTU 1500, worse direction"; "Gbit/s";
        lowest(median("memif_down"), median("memif_up")); at_least(10); ["memif_down", "memif_up"]),
    goal(5; "9000"; "bulk throughput over memif, MTU 9000, worse direction"; "Gbit/s";
        lowest(median("memif_jumbo_down"), median("memif_jumbo_up")); at_least(25);
        ["memif_jumbo_down", "memif_jumbo_up"]),
    goal(6; "alive"; "idle connections alive after a takeover"; "connections"; median("many_alive");
        at_least(1000000) | if $quick then .met = null else . end;
        ["many_alive", "many_resident_a", "many_resident_b"]),
    goal(6; "memory"; "engine memory per idle connection"; "bytes"; median("many_bytes");
        at_most(512); ["many_bytes"]),
    goal(6; "hot"; "RPC rate of 1,000 connections, with / without idle ones"; "ratio";
        ratio("hot_among_idle"; "hot_alone"); at_least(0.8) | if $quick then .met = null else . end;
        ["hot_among_idle", "hot_alone"]),
    goal(7; "request"; "CPU time per RPC, 100,000 / 100 active connections"; "ratio";
        ratio("cost_100000"; "cost_100"); at_most(1.25); ["cost_100", "cost_100000"]),
    goal(7; "packet"; "CPU time per packet, 100,000 / 100 active connections"; "ratio";
        ratio("cost_100000_packet"; "cost_100_packet"); unjudged; ["cost_100_packet", "cost_100000_packet"]),
    goal(8; "last"; "takeover to last kick, 100,000 connections over memif"; "ms";
        median("memif_takeover_last"); at_most(50);
        ["memif_takeover_last", "memif_takeover_first", "memif_takeover_kicked"]),
    goal(8; "veth"; "takeover to last kick, 100,000 connections over af_packet"; "ms"; median("takeover_last");
        unjudged; ["takeover_last", "takeover_first", "takeover_alive"]),
    goal(9; "two"; "RPC rate over af_packet, two workers / one worker"; "ratio"; ratio("veth_two_rpc"; "veth_rpc");
        unjudged; ["veth_two_rpc", "veth_rpc"]),
    goal(10; "100k"; "longest pause during a rejoin, 100,000 connections"; "ms";
        median("rejoin_100000_pause"); at_most(5); ["rejoin_100000_pause", "rejoin_100000_time"]),
    goal(10; "many"; "longest pause during a rejoin, 1,000,000 (quick: 100,000)"; "ms"; median("rejoin_many_pause");
        at_most(20); ["rejoin_many_pause", "rejoin_many_time"]),
    goal(10; "switchover"; "longest pause during a switchover, 10,000 connections"; "ms"; median("switchover_10000_pause");
        at_most(2); ["switchover_10000_pause", "switchover_10000_alive"]),
    goal(11; "bulk"; "upload throughput of a pair, encrypted / unencrypted log"; "ratio";
        ratio("pair_up"; "plain_up"); at_least(0.9); ["pair_up", "plain_up"]),
    goal(12; "csum"; "RPC rate over memif / csum packet rate (interim target)"; "ratio";
        ratio("memif_rpc"; "csum_packets"); at_least(0.28); ["memif_rpc", "csum_packets"]),
    goal(12; "http"; "HTTP rate / RPC rate over memif"; "ratio"; ratio("memif_http"; "memif_rpc");
        at_least(0.7); ["memif_http", "memif_http_busy", "memif_rpc"]),
    goal(12; "active"; "CPU time per RPC, 100,000 / 100 active (interim target)"; "ratio";
        ratio("cost_100000"; "cost_100"); at_most(1.4); ["cost_100", "cost_100000"]),
    goal(13; "rpc"; "RPC rate, relay / best of HAProxy and nginx"; "ratio"; to_best("relay"; "rpc");
        at_least(1.2); ["relay_rpc", "haproxy_rpc", "stream_rpc", "relay_pair_rpc"]),
    goal(13; "crr"; "connection rate, relay / best of HAProxy and nginx"; "ratio"; to_best("relay"; "crr");
        unjudged; ["relay_crr", "haproxy_crr", "stream_crr", "relay_pair_crr"]),
    goal(13; "memif"; "RPC rate over memif, relayed / direct"; "ratio"; ratio("memif_relay"; "memif_rpc");
        at_least(0.4); ["memif_relay", "memif_relay_busy", "memif_rpc", "memif_busy"]),
    (("relay", "relay_pair", "forward", "forward_pair") as $who
    | goal(13; $who + "_bulk"; "bulk, \($who) / best proxy, worse direction"; "ratio";
        lowest(to_best($who; "down"), to_best($who; "up")); at_least(1); [$who + "_down", $who + "_up"])),
    goal(14; "few"; "forwarded / csum packet rate, 64 connections"; "ratio";
        ratio("forward_packets"; "csum_packets"); at_least(0.8); ["forward_packets", "csum_packets"]),
    goal(14; "many"; "forwarded / csum packet rate, 100,000 connections"; "ratio"; ratio("forward_packets_many"; "csum_packets");
        at_least(0.5); ["forward_packets_many", "csum_packets"]),
    goal(14; "pair"; "forwarded packet rate, pair / single node"; "ratio";
        ratio("forward_packets_pair"; "forward_packets"); at_least(0.95); ["forward_packets_pair", "forward_packets"]),
    goal(14; "crr"; "connection rate over memif, forwarded / relayed"; "ratio";
        ratio("through_forward"; "through_relay"); at_least(2); ["through_forward", "through_relay"]),
    (("down", "up") as $way
    | goal(15; $way; "single \($way)load, Holdfast over af_packet / echo-server"; "ratio"; ratio("veth_" + $way; "echo_" + $way);
        at_least(1); ["veth_" + $way, "echo_" + $way])),
    goal(15; "rpc"; "RPC rate, af_packet / af_packet_dpdk"; "ratio"; ratio("veth_rpc"; "dpdk_rpc");
        at_least(1); ["veth_rpc", "dpdk_rpc"]),
    ((["memif", "memif"], ["veth", "af_packet"]) as [$over, $device] | ("forward", "relay", "http", "echo") as $load
    | ["\($over)_g\(1, 2)_\($load)"] as $names
    | goal(16; "\($over)_\($load)"; "CPU time, one group / two groups: \($load) over \($device)"; "ratio";
        ratio($names[0]; $names[1]); if $load == "forward" then at_least(1.8) else unjudged end; $names))
]
