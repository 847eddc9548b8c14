# The steps for what 0.2.0 added: services, schedules, Flink, secrets and tokens. Sourced by run.sh.
# shellcheck shell=bash

submit_jobs() {
    echo before-the-upgrade | tepui secret set db-password --role shop
    tepui token create --user ana --preset submitter --role shop --write-client-file ana.toml
    tepui job run steps/db.toml --wait
    tepui job run steps/tick.toml
    tepui job endpoints db --role shop -o json > endpoints.json
}

build_flink_job() {
    javac -proc:none -cp '/run/shared/flink/lib/*' -d classes CountJob.java
    jar cfe job.jar CountJob -C classes .
}

submit_flink_job() {
    tepui flink submit "$@" --name count --flink-home /run/shared/flink --storage-dir /run/shared/count-storage \
        --task-managers 1 -D jobmanager.memory.process.size=900m -D taskmanager.memory.process.size=1200m \
        -D execution.checkpointing.interval=3s -D env.java.opts.all=-XX:TieredStopAtLevel=1 job.jar -- /run/shared/count
}

check_job_drivers() {
    expect db tepui job status
    tepui job endpoints db -o json | diff endpoints.json -
}

restart_service() {
    tepui job restart db --wait
}

replace_flink_job() {
    submit_flink_job --replace
}

take_flink_savepoint() {
    expect RUNNING tepui flink status count
    expect savepoint- tepui flink savepoint count
}

stop_jobs() {
    local now
    now=$(date +%s)
    until [ "$(tail -n 1 /run/shared/ticks)" -ge "$now" ]; do
        sleep 1
    done
    old job stop tick
    old flink stop count > flink-savepoint
}

resume_flink_job() {
    submit_flink_job --replace --from-savepoint "$(cat flink-savepoint)"
}

stop_flink_job() {
    expect savepoint- tepui flink stop count
}

old_steps+=(read_jobs_with_old_commands run_jobs_with_old_commands secure_with_old_commands)

read_jobs_with_old_commands() {
    expect 'master 192\.0\.2\.3' old version
    expect db old job status
    expect tick old job status tick
    expect '192\.0\.2' old job endpoints db
    expect RUNNING old flink status count
    expect shop old roles
    expect shop old reservations
    expect flights old describe flights
    expect . old events
    expect strict old security status
}

run_jobs_with_old_commands() {
    printf '%s\n' "name = 'squares'" "kind = 'batch'" "role = 'shop'" 'count = 3' \
        "command = 'echo square \$((TEPUI_TASK_INDEX * TEPUI_TASK_INDEX))'" > squares.toml
    old job run squares.toml --wait
    expect 'square 4' old job logs squares --index 2

    printf '%s\n' "name = 'web'" "kind = 'service'" "role = 'shop'" "command = 'sleep infinity'" > web.toml
    old job run web.toml --wait
    old job scale web 2 --wait
    old job stop web --purge --wait
}

secure_with_old_commands() {
    echo after-the-upgrade | old secret set new-password --role shop
    echo uploaded > file.txt
    # Ana's token is from before the upgrade.
    # shellcheck disable=SC2016
    TEPUI_CLIENT_FILE=ana.toml expect '^before-the-upgrade after-the-upgrade uploaded$' \
        old run --role shop --secret db-password --secret new-password --file file.txt \
        -- sh -c 'echo $DB_PASSWORD $NEW_PASSWORD $(cat file.txt)'
    old secret delete new-password --role shop

    old token create --user ben --preset submitter --role lab --write-client-file ben.toml
    TEPUI_CLIENT_FILE=ben.toml expect '^hello$' old run --role lab -- echo hello
    old token revoke --user ben
    if TEPUI_CLIENT_FILE=ben.toml old agents; then
        return 1
    fi
}
