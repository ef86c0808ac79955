# From runs to tables and files; sourced, never run.
# shellcheck shell=bash
# shellcheck disable=SC2154 # bench sets the options

# The table of measurements as lines of: name, stage, description; tabs between.
measurement_rows() {
    awk -F' *[|] *' 'NF == 3 { gsub(/^ +/, "", $1); printf "%s\t%s\t%s\n", $1, $2, $3 }' <<<"$MEASUREMENTS"
}
is_measurement() { grep -qxF -- "$1" < <(measurement_rows | cut -f1); }
list_measurements() { measurement_rows | awk -F'\t' '{ printf "%-18s %s\n", $1, $3 }'; }

# chosen_measurements NAMES: lines of name, stage, description.
chosen_measurements() {
    measurement_rows | awk -F'\t' -v names="$1" '
        BEGIN { split(names, n, " "); for (i in n) named[n[i]] }
        $1 in named { print $1, $2, $3 }'
}

# note_run NUMBER CODE: keeps what a run found, and shows it.
note_run() {
    local error='' label="run $1${COMPARISON:+, $COMPARISON}"
    if [ "$2" -ne 0 ]; then
        error=$(tail -n 1 "$WORK/errors")
        error=${error:-the measurement exited with code $2}
        say "$label: $DESCRIPTION: FAILED"
        sed 's/^/    /' "$WORK/errors" >&2
    fi
    jq -c --arg name "$NAME" --argjson run "$1" --arg description "$DESCRIPTION" \
        '{name: (.name // $name), run: $run, description: $description} + . | select(.value != null)' \
        "$WORK/found" >"$WORK/noted" || error="${error:-the result is not valid JSON}"
    if jq -es 'any(.value <= 0)' "$WORK/noted" >/dev/null; then
        jq -c 'select(.value > 0)' "$WORK/noted" >"$WORK/positive" && mv "$WORK/positive" "$WORK/noted"
        error=${error:-the result was zero or negative}
        say "$label: $DESCRIPTION: FAILED, $error"
    fi
    if [ -n "$error" ]; then
        jq -nc --arg name "$NAME" --argjson run "$1" --arg error "$error" --arg description "$DESCRIPTION" \
            '{name: $name, run: $run, description: $description, error: $error}' >>"$WORK/noted"
    fi
    jq -c --arg comparison "$COMPARISON" --arg shared "$SHARED_WITH" 'if $comparison == "" then . else . + {$comparison} end
        | if $shared == "" then . else .shared_with = ($shared | split(",")) end' "$WORK/noted" >>"$WORK/runs"
    jq -r --arg prefix "$label" "$ROUND"' select(.value)
        | "\($prefix): \(.description) [\(.name)]: \(.value | rounded) \(.unit)"' "$WORK/noted" >&2
}
any_failure() { jq -es 'any(.error)' "$WORK/runs" >/dev/null; }

# shellcheck disable=SC2016
ROUND='def grouped: tostring | if length > 3 then (.[:-3] | grouped) + "," + .[-3:] else . end;
    def rounded: if . == null then "-" elif . >= 1000 then round | grouped
        elif . >= 100 then round | tostring else (. * 100 | round / 100 | tostring) end;'

MEDIAN='def median: sort | if length == 0 then null elif length % 2 == 1 then .[length / 2 | floor]
    else (.[length / 2 - 1] + .[length / 2]) / 2 end;'

# Median, minimum and maximum of each measurement, by name. What failed counts in none of them.
# shellcheck disable=SC2016
STATISTICS=$MEDIAN'
    map(.name) as $order | group_by(.name) | sort_by(.[0].name as $name | $order | index($name)) | map(. as $runs | [$runs[] | select(.error | not)] as $good | {key: $runs[0].name, value: {
        description: $runs[0].description, unit: ($good[0].unit // null),
        median: ([$good[].value] | median),
        min: ([$good[].value] | min), max: ([$good[].value] | max),
        values: [$good[].value], errors: [$runs[].error | select(.)]}}) | from_entries'

# Everything that --json writes.
make_document() {
    jq -s "$STATISTICS" "$WORK/runs" >"$WORK/statistics.json"
    jq -s --arg table "$(comparison_rows)" "$MEDIAN$(cat "$REPO/scripts/bench.d/comparisons.jq")" "$WORK/runs" \
        >"$WORK/comparisons.json"
    jq -n --slurpfile comparisons "$WORK/comparisons.json" --slurpfile machine "$WORK/machine.json" \
        --slurpfile statistics "$WORK/statistics.json" --argjson quick "$quick" --argjson runs "$runs" \
        --argjson seconds "$seconds" --arg commit "$(git -C "$REPO" rev-parse --short HEAD 2>/dev/null || echo unknown)" \
        --arg finished "$(date -u +%Y-%m-%dT%H:%M:%SZ)" --slurpfile all "$WORK/runs" '
        {schema: 1, machine: $machine[0], commit: $commit, finished: $finished, quick: $quick, runs_each: $runs,
         seconds_each: $seconds, comparisons: $comparisons[0], measurements: $statistics[0],
         runs: $all}' >"$WORK/document.json"
}

print_measurements() {
    jq -r "$ROUND"' .measurements | to_entries[] | [.key, (.value.median | rounded), (.value.min | rounded), (.value.max | rounded),
            (.value.unit // "-"), (.value.values | length), .value.description
            + (if .value.errors == [] then "" else " (failed: \(.value.errors | length))" end)] | @tsv' "$WORK/document.json" |
        awk -F'\t' 'BEGIN { printf "\n%-18s %12s %12s %12s  %-13s %4s  %s\n", "measurement", "median", "min", "max", "unit", "runs", "" }
            { printf "%-18s %12s %12s %12s  %-13s %4s  %s\n", $1, $2, $3, $4, $5, $6, $7 }'
}

print_comparisons() {
    jq -r "$ROUND"' ["comparison", "subject", "baseline", "unit", "ratio", "range", "rounds", "target", "met", "relative to"],
        (.comparisons[] | [.name, (.subject.median | rounded), (.baseline.median | rounded), .unit // "-", (.ratio | rounded),
            (if .ratio then "\(.min | rounded) to \(.max | rounded)" else "-" end), (.ratios | length),
            (if .target then "\(.relation) \(.target)" else "-" end), (if .met == null then "-" elif .met then "yes" else "NO" end),
            .baseline.measurement + (if .errors == [] then "" else " (failed runs: \(.errors | length))" end)])
        | @tsv' "$WORK/document.json" |
        awk -F'\t' 'BEGIN { print "" }
            { printf "%-33s %10s %10s  %-15s %5s  %-12s %6s  %-7s  %-3s  %s\n", $1, $2, $3, $4, $5, $6, $7, $8, $9, $10 }'
}

print_tables() {
    [ -z "$names" ] || print_measurements
    [ ${#comparisons[@]} -eq 0 ] || print_comparisons
    jq -r '"\n\(.machine.fingerprint); \(.runs_each) runs of \(.seconds_each) s each; commit \(.commit)"' "$WORK/document.json"
}

# print_changes FILE: prints the changes since an earlier result. Results of older releases contain no comparisons.
print_changes() {
    local changes
    changes=$(
        print_comparison_changes "$1"
        if [ -n "$names" ] || jq -e '(.comparisons // []) == []' "$1" >/dev/null; then print_measurement_changes "$1"; fi
    )
    printf '%s\n' "${changes:-$'\n'"$1 has no results in common with this run"}"
}

print_comparison_changes() {
    jq -r --slurpfile before "$1" "$ROUND"' def spread: "\(.min | rounded) to \(.max | rounded)";
        .comparisons[] | select(.ratio) | . as $now | $before[0].comparisons[]? | select(.name == $now.name and .ratio)
        | [.name, (.ratio | rounded), spread, ($now | (.ratio | rounded), spread),
           "\(($now.ratio / .ratio - 1) * 1000 | round / 10) %"] | @tsv' "$WORK/document.json" |
        awk -F'\t' -v file="$1" -v format='%-33s %6s  %-12s %6s  %-12s %9s\n' '
            NR == 1 { printf "\ncompared with %s\n" format, file, "comparison", "before", "range", "after", "range", "change" }
            { printf format, $1, $2, $3, $4, $5, $6 }'
}

print_measurement_changes() {
    jq -r --slurpfile before "$1" "$ROUND"' .measurements | to_entries[] | .value as $now
        | $before[0].measurements[.key] as $was | select($now.median and $was.median and $was.unit == $now.unit)
        | [.key, ($was.median | rounded), ($now.median | rounded), $now.unit,
           "\(($now.median / $was.median - 1) * 1000 | round / 10) %"] | @tsv' "$WORK/document.json" |
        awk -F'\t' -v file="$1" -v format='%-24s %12s %12s  %-13s %9s\n' '
            NR == 1 { printf "\ncompared with %s\n" format, file, "measurement", "before", "after", "unit", "change" }
            { printf format, $1, $2, $3, $4, $5 }'
}

# The result files of each measurement's median run, one each.
median_results() {
    jq -r '. as $all | .measurements | to_entries[] | select(.value.median != null) | .key as $name | .value.median as $median
        | [$all.runs[] | select(.name == $name and .value != null)] | min_by(.value - $median | fabs)
        | [.name, .run, .comparison // empty, "json"] | map(tostring) | join(".")' "$WORK/document.json" | while read -r file; do
        [ ! -s "$WORK/results/$file" ] || printf '%s\n' "$WORK/results/$file"
    done
}

write_up() {
    local files
    make_document
    print_tables
    [ -z "$compare" ] || print_changes "$compare"
    [ -z "$json" ] || cp "$WORK/document.json" "$json"
    [ -z "$page" ] || python3 "$REPO/scripts/bench.d/page.py" <(page_layout) "$WORK/document.json" "$page" || return 1
    [ -n "$html" ] || return 0
    mapfile -t files < <(median_results)
    [ ${#files[@]} -gt 0 ] || die "cannot create the report: no holdfast-perf run completed"
    "$PERF" report --html "$html" "${files[@]}" >/dev/null
}
