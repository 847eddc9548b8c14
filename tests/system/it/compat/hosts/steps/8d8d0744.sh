# The steps for what 0.3.0 added: cluster checkpoints, rolled files, teams and policies. Sourced by run.sh.
# shellcheck shell=bash

# shellcheck disable=SC1091
. steps/7054ee1f.sh

# The later steps read this file too.
submit_numbers() {
    sed -i '/^checkpoint\.path/d' steps/numbers.toml
    tepui submit steps/numbers.toml
}

old_steps+=(share_with_old_commands)

share_with_old_commands() {
    old queue
    expect shop old usage

    old policy set web --drivers 7
    expect '"max_drivers": 7' old policy -o json
    old token create --user cy --team web --role web --write-client-file cy.toml
    TEPUI_CLIENT_FILE=cy.toml expect web old auth whoami
}

# The team `sales` has a service with a volume, and two streams with unread WALs, state in the cluster and rolled files.
# `orders` runs through the upgrade, and `parked` is stopped. Dee submits them, and Eve takes over.
steps_before+=(create_team 'fill_wals orders' 'fill_wals parked' stop_parked)
steps_after+=(check_team resume_orders 'drain_wals orders' 'drain_wals parked' move_ledger)
restored_streams+=(orders)

sales=/run/shared/sales
first_id=10001
last_id=50000

as_dee() { TEPUI_CLIENT_FILE=dee.toml tepui "$@"; }
as_eve() { TEPUI_CLIENT_FILE=eve.toml tepui "$@"; }

# read_status STREAM EXPRESSION: evaluates it for the stream's status, which is `it`.
read_status() {
    as_eve stream status "$1" -o json | python3 -c "import json, sys; it = json.load(sys.stdin)[0]; print($2)"
}

list_published_ids() {
    find "$sales/$1" -maxdepth 1 -name 'part-*' -exec tail -q -n +2 {} + | sort -n
}

# send STREAM NUMBER FIRST_ID LAST_ID: sends a request. Consecutive ones go to different receivers.
send() {
    local url
    until url=$(read_status "$1" "it['receivers'][$2 % 2]['url']") &&
        seq "$3" "$4" | curl -fsS -m 10 --noproxy '*' --data-binary @- "$url" \
            -H "Tepui-Job: $1" -H 'Tepui-Sender: shop' -H "Tepui-Number: $2"; do
        sleep 1
    done
}

wait_for_closed_and_waiting_rows() {
    eventually '^True$' read_status "$1" "0 < it['output_rows'] < it['records']"
}

create_team() {
    tepui token create --user dee --team sales --role sales --write-client-file dee.toml
    tepui token create --user eve --team sales --write-client-file eve.toml
    tepui policy set sales --drivers 9

    mkdir -m 777 "$sales"
    as_dee job run steps/ledger.toml --wait
}

fill_wals() {
    sed "s/orders/$1/" steps/orders.toml > "$1.toml"
    as_dee stream submit "$1.toml"

    send "$1" 1 "$first_id" $((last_id - 1000))
    send "$1" 2 $((last_id - 999)) "$last_id"
    wait_for_closed_and_waiting_rows "$1"
}

stop_parked() {
    as_dee stream stop parked
}

check_team() {
    expect '"max_drivers": 9' tepui policy -o json
    expect sales as_dee auth whoami
    TEPUI_CLIENT_FILE=ana.toml expect 403 sh -c '! tepui restart-driver orders 2>&1'
    tepui token revoke --user dee
}

# A driver takes over the waiting rows, and reads the WALs that the old receivers wrote.
resume_orders() {
    local records
    wait_for_closed_and_waiting_rows orders
    as_eve restart-driver orders

    # The old driver may commit one more batch.
    records=$(read_status orders "it['records']")
    eventually '^True$' read_status orders "it['records'] > $records + 200"
    as_eve stream stop orders
}

drain_wals() {
    local sent=$((last_id - first_id + 1))
    # Both requests still have unread records.
    expect '^True$' read_status "$1" "0 < it['records'] < $sent - 1000"

    sed -i '/^batch/d' "$1.toml"
    as_eve stream submit "$1.toml"
    eventually "^$sent\$" read_status "$1" "it['records']"

    # The sender's number keeps out the first of these requests, and the state all but one ID of the second.
    send "$1" 2 $((last_id - 999)) "$last_id"
    send "$1" 3 "$first_id" $((last_id + 1))
    eventually "^$((2 * sent + 1))\$" read_status "$1" "it['records']"

    as_eve stream stop "$1"
    list_published_ids "$1" | cmp - <(seq "$first_id" $((last_id + 1)))
}

move_ledger() {
    expect '^1$' paste -s "$sales/ledger"
    as_eve volume move ledger 0
    eventually '^1 2$' paste -s -d ' ' "$sales/ledger"
}
