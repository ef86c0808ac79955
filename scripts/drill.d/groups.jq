# Summarizes the client results of `drill --groups` by round and group.

# Returns the longest pause of the input connections that overlaps the interval.
def pause($from; $to): [.[].gaps_us[]? | select(.[0] < $to and .[0] + .[1] > $from) | .[1]] | max // 0;
def pause_by_service($from; $to): group_by(.service) | map({(.[0].service): pause($from; $to)}) | add;

# The input is the probe results. $listed is the output of `holdfast conns --json`.
def judge($moments; $listed):
    ($listed | map({(.remote + .local): {group, service}}) | add) as $known
    | [.[] | .target as $target | .per_connection[] | . + ($known[.local + $target] // error("connection \(.local) is not listed by the node"))]
    | {connections: length, bytes: (map(.bytes) | add),
       lost: map(select(.failure) | {local, group, service, failure, ended_unix_us}),
       rounds: [$moments[] as $at | {
           round: $at.round, killed: $at.killed, took_us: ($at.home_us - $at.killed_us),
           removal_us: (if $at.opened_us > $at.killed_us then $at.opened_us - $at.killed_us else null end),
           moved_us: (map(select(.group == $at.moves)) | pause_by_service($at.killed_us; $at.restarted_us)),
           stayed_us: (map(select(.group != $at.moves)) | pause_by_service($at.killed_us; $at.restarted_us)),
           return_us: ([.[].gaps_us[]? | select(.[0] >= $at.restarted_us and .[0] < $at.home_us) | .[1]] | max // 0)}]};

def ms: if . then . / 100 | round / 10 else "-" end;
def columns: map(tostring | " " * ([9 - length, 1] | max) + .) | add;
def beyond: if .removal_us then ([.stayed_us[]] | max) - .removal_us else null end;
def spread(f): map(f | values) | sort | "median \(.[length / 2 | floor] | ms) ms, longest \(last | ms) ms";

def report:
    "", (["round", "killed", "moved", "stayed", "removal", "excess", "failback", "duration"] | columns),
    (.rounds[] | [.round, .killed, ((.moved_us, .stayed_us | [.[]] | max), .removal_us, beyond, .return_us, .took_us | ms)] | columns),
    "\(.way): \(.rounds | length) kills, \(.lost | length) of \(.connections) connections lost, \(.bytes) bytes checked: \(if .ok then "ok" else "FAILED" end)",
    (.lost[] | "  lost: \(.local) to \(.service) in group \(.group): \(.failure)"),
    (.rounds | group_by(.killed)[]
        | "node \(.[0].killed) killed",
          "  pause of its group:            " + spread([.moved_us[]] | max),
          "  backup removal, other group:   " + spread(.removal_us),
          "  pause of the other group:      " + spread([.stayed_us[]] | max),
          ((.[0].stayed_us | keys[]) as $service | "    \($service):\(" " * 28)"[:33] + spread(.stayed_us[$service])),
          "  pause excluding the removal:   " + spread(beyond));
