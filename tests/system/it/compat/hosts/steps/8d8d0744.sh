# The steps for what 0.3.0 added: cluster checkpoints, teams and policies. Sourced by run.sh.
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
