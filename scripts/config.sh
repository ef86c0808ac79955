# Derives the files of test clusters from the one that `holdfast init` writes, so that tests and benchmarks have the
# settings that users have. Source it after lib.sh.
# shellcheck shell=bash

# init_file ADDRESS OPTION…: prints the file that `holdfast init OPTION…` writes on a machine whose kernel has ADDRESS.
# The machine is an empty network namespace with the interfaces lan0 and link0, because the real one may have devices
# that only a virtual machine has, or none at all.
init_file() (
    [ -x "$HOLDFAST" ] || die "cannot find $HOLDFAST; run 'scripts/setup' first"
    directory=$(mktemp -d)
    trap 'rm -rf "$directory"' EXIT

    # shellcheck disable=SC2016
    unshare --net sh -ec 'ip link add lan0 up type veth peer name link0; ip address add "$0" dev lan0; exec "$@"' \
        "$1" "$HOLDFAST" init --directory "$directory" --port 7 --backend backend.invalid "${@:2}" >/dev/null ||
        die "cannot generate a configuration with 'holdfast init ${*:2}'"
    cat "$directory/node.toml"
)

# derive_config FILE: prints FILE, which is from init_file, with the changes on the standard input.
#
# The changes are TOML. A key replaces the same key in FILE, and all other keys and tables remain, except for the example
# service and its pool. Each element of an array, such as [[peer]], starts as a copy of the table with that name.
derive_config() {
    awk '
        function begin_table(header) {
            printf "%s%s\n", (table == "" ? "" : "\n"), header
            table = header
            gsub(/[][]/, "", table)
            is_printed[table] = 1
            split("", is_changed)
        }
        function end_table(    line) {
            for (line = 1; line <= line_count; line++)
                if (table_of[line] == table && !(key_of[line] in is_changed)) print text_of[line]
        }

        /^[ \t]*(#|$)/ { next }
        { is_header = ($0 ~ /^[ \t]*\[\[?[a-z_.]+\]\]?$/) }
        # The further lines of a value belong to its key.
        $2 == "=" { key = $1 }

        FILENAME == ARGV[1] {
            if (is_header) {
                base_table = $1
                gsub(/[][]/, "", base_table)
                base_header = $1
            } else if (base_table !~ /^cluster\.(service|pool)/) {
                text_of[++line_count] = $0
                key_of[line_count] = key
                table_of[line_count] = base_table
                header_of[line_count] = base_header
            }
            next
        }

        is_header {
            end_table()
            begin_table($1)
            next
        }
        {
            is_changed[key] = 1
            print
        }

        END {
            end_table()
            for (rest = 1; rest <= line_count; rest++) {
                if (table_of[rest] in is_printed) continue
                begin_table(header_of[rest])
                end_table()
            }
        }
    ' "$1" -
}
