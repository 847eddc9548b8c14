# Usage: run.sh RELEASE STEP [ARGUMENT]. Runs one function of this file or of the release's, on the operator's host.
# shellcheck shell=bash
set -Eeuo pipefail

backup=/run/shared/backup

old() { "$backup/tepui-old" "$@"; }

# expect PATTERN COMMAND…: fails unless the command succeeds, and prints a line that matches.
expect() {
    local output
    output=$("${@:2}")
    grep -qE -- "$1" <<<"$output" || { printf '`%s` does not print `%s`:\n%s\n' "${*:2}" "$1" "$output"; return 1; }
}

# eventually PATTERN COMMAND…: repeats `expect`, until the time limit of a step ends it.
eventually() {
    until expect "$@"; do
        sleep 1
    done
}

submit_numbers() {
    tepui submit steps/numbers.toml
}

prepare() {
    tepui raft status
    tepui agents
    tepui drivers

    mkdir "$backup"
    cp "$(command -v tepui)" "$backup/tepui-old"
    tepui stream savepoint flights "$backup/flights-before-upgrade"
    tepui stream savepoint numbers "$backup/numbers-before-upgrade"
    tepui raft backup "$backup/before-upgrade"
}

check_agent_versions() {
    expect '^3$' grep -cF "\"version\": \"$1\"" <(tepui agents -o json)
}

finish_upgrade() {
    expect '^stream +flights' tepui cluster upgrade --dry-run
    tepui cluster upgrade
    expect '"outdated": \[\]' tepui cluster upgrade --dry-run -o json
}

check_result() {
    # The client and three masters, all with the same time of their build.
    expect '^ *4 ' eval "tepui version | grep -oE '[0-9-]+ [0-9:]+$' | uniq -c"
    tepui status --check
    tepui raft backup "$backup/after-upgrade"
    tepui raft backup --verify "$backup/after-upgrade"
}

# These use commands that all releases have.
old_steps=(read_with_old_commands run_with_old_commands stream_with_old_commands)
# A release's own steps before the backup, and after `tepui cluster upgrade`.
steps_before=()
steps_after=()

# list_steps ARRAY: prints one of these arrays, a step to a line.
list_steps() {
    local -n steps=$1
    local step
    for step in "${steps[@]}"; do
        echo "$step"
    done
}

read_with_old_commands() {
    expect ' ([0-9]+) of \1\b' old raft status
    expect '192\.0\.2\.3' old agents
    expect flights old drivers
    expect flights old frameworks
    expect flights old tasks
    expect flights old stream status
    expect exactly old stream status flights --batches 10
    expect . old logs flights --stderr
    expect flights old status
}

run_with_old_commands() {
    local status=0
    expect '^hello$' old run -- echo hello
    old run -- sh -c 'exit 7' || status=$?
    [ "$status" = 7 ]
}

stream_with_old_commands() {
    sed 's/numbers/more/' steps/numbers.toml > more.toml
    old submit more.toml
    eventually batch= ls /run/shared/more/out
    old stream scale more 2
    old restart-driver more
    old stream stop more
}

restored_streams=(flights numbers)

stop_restored_streams() {
    local name
    for name in "${restored_streams[@]}"; do
        tepui stream stop "$name" || eventually "^$name .*FAILED" tepui drivers
    done
}

start_from_savepoint() {
    sed 's/numbers/numbers-again/' steps/numbers.toml > again.toml
    tepui submit again.toml --from "$backup/numbers-before-upgrade"
}

# Both jobs number their batches from 1, so the copies get other names.
add_output_before_savepoint() {
    local last batch
    last=$(grep -oP '"batch": *\K\d+' "$backup/numbers-before-upgrade/savepoint.json" | sed -n 1p)
    for batch in /run/shared/numbers/out/batch=*; do
        if [ "$((10#${batch##*=}))" -le "$last" ]; then
            cp -r "$batch" "/run/shared/numbers-again/out/batch=9${batch##*=}"
        fi
    done
}

# shellcheck disable=SC1090
[ ! -e "steps/$1.sh" ] || . "steps/$1.sh"
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
"${@:2}"
