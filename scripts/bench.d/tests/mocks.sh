# Replaces everything in scripts/bench that needs root, the lab or a server. The tests append this file to a copy of
# results.sh, which is the last file that scripts/bench sources.
# shellcheck shell=bash disable=SC2034,SC2153 # The variables are shared with scripts/bench.

LAB=true HOLDFAST=/bin/true ECHO_SERVER=/bin/true

need_root() { :; }
nproc() { echo 2; }
mktemp() { command mktemp -d -p "$SCRATCH"; }
install_yardsticks() { :; }
describe_machine() { echo "{\"fingerprint\": \"test machine\"}"; }
warn_if_busy() { :; }
take_cores() { :; }
give_cores_back() { :; }
remove_dpdk_files() { :; }

# Prints the next line of $SCRATCH/queue as the result: "VALUE [UNIT [NAME]]", "fail" or "interrupt". The result is
# 1 Gbit/s once the queue is empty.
mock_measurement() {
    local value unit name
    echo "$NAME" >>"$SCRATCH/order"
    read -r value unit name <"$SCRATCH/queue" || value=1
    sed -i 1d "$SCRATCH/queue"
    echo "log of $NAME" >"$WORK/server.log"
    case $value in
    fail) die "the server crashed" ;;
    interrupt) exit 130 ;;
    esac
    sed "s/\"label\": \"/&$NAME found $value/" "$PERF_RESULT" >"$RESULT"
    echo "{\"value\": $value, \"unit\": \"${unit:-Gbit/s}\"${name:+, \"name\": \"$name\"}}"
}

while IFS=$'\t' read -r mocked_name mocked_stage _; do
    declare -F "measure_$mocked_name" "stage_$mocked_stage" >/dev/null || die "$mocked_name has no function or no stage"
    eval "measure_$mocked_name() { mock_measurement; }; stage_$mocked_stage() { echo $mocked_stage >>stages; }"
done < <(measurement_rows)
