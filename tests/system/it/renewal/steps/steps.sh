# The operator's steps and the recounts of the renewal scenario. The arguments are a function and its own.
# shellcheck shell=bash
set -euo pipefail
cd /srv/steps
shared=/run/shared
umask 0

eventually() {
    until "$@" >last-attempt 2>&1; do
        # The host kills a step after 120 s, without a reason.
        [ $SECONDS -lt 100 ] || { echo "timed out: $*"; head -30 last-attempt; return 1; }
        sleep 0.5
    done
}

as_team() { TEPUI_CLIENT_FILE=/srv/steps/team.toml tepui "$@"; }

start_work() {
    mkdir -p $shared/{rolled,quiet,stopped}/{in,out}
    touch $shared/ticks
    echo 0 | tee requests files rounds >/dev/null

    tepui token create --user team --preset submitter --role data --write-client-file team.toml >/dev/null
    printf sesame | as_team secret set password --role data
    start_database

    sed s/NAME/quiet/ totals.toml >quiet.toml
    sed s/NAME/stopped/ totals.toml >stopped.toml
    for name in events rolled quiet tick; do
        as_team job run $name.toml
    done
}

start_database() { as_team job run postgres.toml --wait; }
stop_database() { as_team job stop postgres; }
find_database() { as_team job endpoints postgres | awk 'NR == 2 { print $1 ":" $2 }'; }

# add_file STREAM NUMBER
add_file() {
    printf 'k,n\nx,%s\n' "$2" >"$shared/$1/draft"
    mv "$shared/$1/draft" "$shared/$1/in/$2.csv"
}

# advance COUNTER
advance() {
    echo $(($(<"$1") + 1)) >"$1.new"
    mv "$1.new" "$1"
}

# Whoever holds the lock on `gate` pauses the input. So does the file `paused`.
send_forever() {
    local host=1 number
    exec {gate}>gate
    while sleep 2; do
        flock $gate
        if [ ! -e paused ]; then
            number=$(($(<requests) + 1))
            until curl -fsS --connect-timeout 0.5 -m 10 -H 'Tepui-Sender: test' -H "Tepui-Number: $number" \
                -d "{\"n\": $number}" "http://192.0.2.$host:8088/records"; do
                host=$((host % 14 + 1))
            done
            advance requests
            advance files
            add_file rolled "$(<files)"
        fi
        flock -u $gate
    done
}

pause_input() { flock gate touch paused; }
has_sent() { [ "$(<requests)" -ge "$1" ]; }

wait_for_requests() {
    rm -f paused
    eventually has_sent $(($(<requests) + 3))
}

is_table_exact() {
    local address
    address=$(find_database | grep :) || return
    PGPASSWORD=sesame $shared/postgres/psql "postgres://postgres@$address/postgres" -Atc 'select n from events order by n' |
        diff - <(seq "$(<requests)")
}

are_files_exact() { grep -h ^x $shared/rolled/out/*.csv | cut -d, -f2 | sort -n | diff - <(seq "$(<files)"); }

check_input() {
    wait_for_requests
    pause_input
    eventually is_table_exact
    eventually are_files_exact
    echo "$(<requests) rows in the table and $(<files) in rolled files, each once"
    rm paused
}

has_counted() { grep -h ^x "$shared/$1"/out/batch=*/*.csv | cut -d, -f2 | sort -n | diff - <(seq "$(<rounds)"); }

# Gives the quiet stream and the stopped stream one record. Earlier input is deleted, so only their state has it.
wake_idle_streams() {
    advance rounds
    as_team job run stopped.toml
    for name in quiet stopped; do
        add_file $name "$(<rounds)"
        eventually has_counted $name
        rm $shared/$name/in/*
    done
    as_team stream stop stopped
}

check_schedule() {
    # A task that loses power is attempted again.
    sort -nu $shared/ticks >ticks
    seq "$(head -1 ticks)" 10 "$(tail -1 ticks)" | diff - ticks
    echo "$(wc -l <ticks) scheduled runs, none missing"
    : >$shared/ticks
}

has_run_since() { [ "$(sort -n $shared/ticks | tail -1)" -gt "$1" ]; }

check_restored_schedule() {
    eventually has_run_since "$(date +%s)"
    sort -n $shared/ticks | uniq -d | diff - /dev/null
}

retire() {
    # A client file that no command uses cannot learn of the new masters.
    as_team context refresh >/dev/null
    tepui agents drain "$1" --mark-gone --wait
}

begin_move() { { as_team volume move postgres 0 --to "$1" && touch moved; touch move-ended; } >move.log 2>&1 & }
check_move_is_unfinished() { [ ! -e move-ended ]; }

finish_move() {
    eventually test -e move-ended
    cat move.log
    [ -e moved ] || as_team volume move postgres 0 --to "$1"
}

back_up() {
    pause_input
    eventually is_table_exact
    cp requests requests-in-backup
    stop_database
    as_team volume export postgres 0 postgres.tar

    advance files
    add_file rolled "$(<files)"
    tepui raft backup $shared/backup
}

# Lets the sinks and the schedule get ahead of the backup.
continue_after_backup() {
    start_database
    check_input
    pause_input
    eventually has_run_since "$(date +%s)"
}

restore_database() {
    as_team context refresh --masters 192.0.2.12:5050
    as_team volume import postgres 0 postgres.tar
    start_database

    cp requests-in-backup requests
    eventually is_table_exact
}

is_advised() { tepui status | grep "$1"; }

realign_rolled_files() {
    eventually is_advised 'tepui stream realign rolled'
    as_team stream realign rolled
}

"$@"
