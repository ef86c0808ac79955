# Prints the speed of the optimized daemon relative to the plain one. The input has an object of results for each run,
# and alternates between the two.
def rate: if .unit | startswith("ns/") then 1 / .value else .value end;

[range(0; length; 2) as $run | {plain: .[$run], optimized: .[$run + 1]}]
| (first.plain | keys_unsorted[]) as $name
| map((.optimized[$name] | rate) / (.plain[$name] | rate) * 100 | round / 100) | sort
| "\($name | sub("_busy$"; ", per core-second")): \(.[length / 2 | floor]) (\(first) to \(last))"
