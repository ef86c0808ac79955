# Selects the third-party packages of `cargo metadata` that the shipped programs contain. $tree is the output of
# `cargo tree --prefix depth`, which lists a crate's dependencies only at its first occurrence.

# Maps "NAME VERSION" to the same keys of the crate's dependencies.
def graph:
  reduce ($tree | split("\n")[] | capture("^(?<depth>[0-9]+)(?<name>\\S+) v(?<version>\\S+)")) as $line ({path: [], edges: {}};
    "\($line.name) \($line.version)" as $crate
    | .path |= .[:$line.depth | tonumber]
    | if .path == [] then . else .edges[.path[-1]] += [$crate] end
    | .path += [$crate])
  | .edges;

def reachable($edges): (. + [$edges[.[]][]?] | unique) as $next | if $next == . then . else $next | reachable($edges) end;

def key: "\(.name) \(.version)";

graph as $edges
| ([.packages[] | select(any(.targets[]; .kind == ["bin"] and (.name | IN("holdfast", "holdfast-perf", "holdfast-probe")))) | key]
    | reachable($edges)) as $used
| [.packages[] | select(.source and (key | IN($used[])))]
