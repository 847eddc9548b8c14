# The steps for what 0.4.0 added: pipelines, Python functions and volume exports. Sourced by run.sh.
# shellcheck shell=bash

# shellcheck disable=SC1091
. steps/8d8d0744.sh

# A pipeline has queued runs throughout the upgrade, and a Python stream has state.
steps_before+=(queue_pipeline start_words)
steps_after+=(finish_pipeline finish_words)
old_steps+=(copy_volume_with_old_commands trigger_with_old_commands)
restored_streams+=(words)

etl=/run/shared/etl

# wait_for_days JOB DAY…: waits until the job has logged exactly these days of March, in this order.
wait_for_days() {
    eventually "^${*:2}\$" paste -s -d ' ' "$etl/$1"
}

# add_line NAME LINE: gives the stream a file, which appears at once.
add_line() {
    printf 'line\n%s\n' "$2" > "$etl/staged"
    mv "$etl/staged" "$etl/input/$1.csv"
}

# read_counts COMMAND: prints the stream's table on one line, as `tepui` or `old` reads it.
read_counts() {
    "$1" stream rows words -o json |
        python3 -c 'import json, sys; print(*("{word}={n}".format(**row) for row in json.load(sys.stdin)["rows"]))'
}

queue_pipeline() {
    mkdir -m 777 "$etl"
    tepui job run steps/extract.toml --wait
    tepui job run steps/load.toml
    tepui job trigger extract --at 2024-03-01 --until 2024-03-04
    wait_for_days load 01
}

finish_pipeline() {
    touch "$etl/opened"
    wait_for_days load 01 02 03 04
    wait_for_days extract 01 02 03 04
}

start_words() {
    mkdir "$etl/input"
    add_line first 'tea milk tea'
    tepui stream submit steps/words.toml
    eventually '^milk=1 tea=2$' read_counts tepui
}

finish_words() {
    add_line second 'tea lemon'
    eventually '^lemon=1 milk=1 tea=3$' read_counts tepui

    tepui stream stop words
    tepui stream submit steps/words.toml
    add_line third milk
    eventually '^lemon=1 milk=2 tea=3$' read_counts old
    expect milk old stream tail words
    old stream stop words
}

# The export has two starts, and each copy restarts the service.
copy_volume_with_old_commands() {
    expect ledger old volume list
    old volume export ledger 0 ledger.tar --role sales --owner sales
    eventually '^1 2 3$' paste -s -d ' ' "$sales/ledger"
    old volume import ledger 0 ledger.tar --yes --role sales --owner sales
    eventually '^1 2 3 3$' paste -s -d ' ' "$sales/ledger"
}

trigger_with_old_commands() {
    old job trigger extract --at 2024-03-05 --wait
    wait_for_days load 01 02 03 04 05
}
