# Hands the raw measurements to holdfast-perf, which computes and renders the results. This file is sourced by
# scripts/bench, and perf/src/report/bench/mod.rs describes the files in $WORK.
# shellcheck shell=bash disable=SC2154 # scripts/bench sets the options.

results() { "$PERF" bench "$WORK" "$@"; }

describe_session() {
    comparison_rows >"$WORK/comparisons.tsv"
    page_layout >"$WORK/page.tsv"
    jq --argjson quick "$quick" --argjson runs_each "$runs" --argjson seconds_each "$seconds" \
        --argjson interrupted "${interrupted:-false}" \
        --arg commit "$(git -C "$REPO" rev-parse --short HEAD 2>/dev/null || echo unknown)" \
        '{machine: ., $commit, finished: (now | todate), $quick, $runs_each, $seconds_each, $interrupted}' \
        "$WORK/machine.json" >"$WORK/session.json"
}

all_succeeded() { jq -es 'any(.error) | not' "$WORK/runs" >/dev/null; }

write_up() {
    # This updates the time.
    describe_session
    results report ${json:+"--json=$json"} ${html:+"--html=$html"} ${page:+"--page=$page"} ${compare:+"--compare=$compare"}
}
