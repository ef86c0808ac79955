# Computes the `comparisons` field of the JSON output. The input is the array of all runs, and $table contains the
# output of comparison_rows. results.sh defines `median`.

def definitions:
    $table | split("\n")[] | select(. != "") | split("\t") as [$name, $subject, $baselines, $target, $description]
    | {$name, $description, $subject, baselines: ($baselines | split(" ")),
       target: (if $target == "-" then null else $target | ltrimstr("<=") | tonumber end),
       relation: (if $target == "-" then null elif $target | startswith("<=") then "<=" else ">=" end)};

# CPU times per request or byte are converted to rates.
def as_rate:
    if .unit == "ns/request" then {value: (1e9 / .value), unit: "requests/core-s"}
    elif .unit == "ns/kB" then {value: (8000 / .value), unit: "Gbit/core-s"}
    else {value, unit} end;

def measurement_of($side): $side | split(":") | first;

# Returns the result of a side from the runs of one round, or null if there is none.
def result_of($side):
    if $side == "-" then {value: 100}
    else ($side | split(":") | last) as $name | map(select(.name == $name) | as_rate) | first end;

def summary_of($side):
    map(result_of($side).value) | {measurement: measurement_of($side), median: median, values: .};

# The input is an array of complete rounds.
def paired($subject; $baseline):
    map(result_of($subject).value / result_of($baseline).value) as $ratios
    | {unit: (first // [] | result_of($subject).unit), subject: summary_of($subject), baseline: summary_of($baseline),
       ratio: ($ratios | median), min: ($ratios | min), max: ($ratios | max), ratios: $ratios, rounds: map(first.run)};

. as $all | [
    definitions as $comparison
    | $all | map(select(any(.comparison, .shared_with[]?; . == $comparison.name))) | select(. != [])
    | map(.error // empty) as $errors
    # A round counts only if all of its sides succeeded.
    | group_by(.run)
    | map(select(all(.error == null) and all(result_of($comparison.subject, $comparison.baselines[]); . != null)))
    # The better baseline is chosen once for all rounds. The maximum of each round would mostly select noise.
    | [paired($comparison.subject; $comparison.baselines[])]
    | (if first.unit == "us" then max_by(.ratio) else min_by(.ratio) end)
    | ($comparison | {name, description}) + . + {
        target: $comparison.target,
        relation: $comparison.relation,
        met: (if .ratio == null or $comparison.target == null then null
              elif $comparison.relation == "<=" then .ratio <= $comparison.target
              else .ratio >= $comparison.target end),
        errors: $errors}
]
