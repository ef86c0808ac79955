# Runs the steps of scripts/test, and counts their results. The logs go to the directory $WORK.
# shellcheck shell=bash

passed=0
failed=0
skipped=0
# The lines that precede the totals.
remarks=()
# The process ID and the command of each background step.
background_steps=()

# step COMMAND…: runs a step that later steps depend on. A failure ends the run.
step() {
    local began=$SECONDS
    local name=$*
    say "=== ${name#run_and_count }"
    "$@"
    say "--- $((SECONDS - began)) s, $SECONDS s in total"
}

# check PROGRAM ARGUMENT…: runs a test. A failure does not end the run, so one run reports every failure.
check() { step run_and_count "$@"; }

run_and_count() {
    local status=0
    "$@" </dev/null | tee "$WORK/output" || status=$?
    count_results "$*" "$status" "$WORK/output"
}

# count_results NAME EXIT-STATUS LOG: counts each Rust test and each world, or else the step as one test.
count_results() {
    local name=$1 status=$2 log=$3 passes failures
    read -r passes failures < <(awk -v status="$status" '
        /^test result: / { passes += $4; failures += $6; has_counts = 1 }
        /^[0-9]+ of [0-9]+ worlds failed/ { passes += $3 - $1; failures += $1; has_counts = 1 }
        END {
            if (status != 0 && failures == 0) failures = 1
            if (status == 0 && !has_counts) passes = 1
            print passes + 0, failures + 0
        }' "$log")

    passed=$((passed + passes))
    failed=$((failed + failures))
    if [ "$failures" -gt 0 ]; then
        say "FAILED: $name"
        remarks+=("FAILED: $name")
    fi
}

# skip COUNT DESCRIPTION
skip() {
    skipped=$((skipped + $1))
    remarks+=("SKIPPED: $2")
}

# start_in_background PROGRAM ARGUMENT…: runs a test with the CPU time that the other steps leave.
start_in_background() {
    local log=$WORK/background-${#background_steps[@]}
    # If the kernel schedules sessions as groups, `nice` applies only within the session.
    setsid bash -c 'echo 19 2>/dev/null >/proc/self/autogroup
        TIMEFORMAT="--- %0R s in the background, %0U s of user CPU time"
        time nice -n 19 "$@"' - "$@" >"$log" 2>&1 &
    background_steps+=("$! $*")
}

await_background_steps() {
    local index pid name status
    for index in "${!background_steps[@]}"; do
        read -r pid name <<<"${background_steps[index]}"
        say "=== $name"
        status=0
        wait "$pid" || status=$?
        tail -n $((status == 0 ? 4 : 150)) "$WORK/background-$index"
        count_results "$name" "$status" "$WORK/background-$index"
    done
    background_steps=()
}

stop_background_steps() {
    local entry
    for entry in "${background_steps[@]}"; do kill -- "-${entry%% *}" 2>/dev/null || true; done
}

# Fails if any test has failed.
report_totals() {
    printf '%s\n' "" "${remarks[@]}" "$passed passed, $failed failed, $skipped skipped"
    [ "$failed" -eq 0 ]
}
