# Runs in a new network namespace: creates the switch, and cleans up after the site once standard input closes.
# Arguments: the site's directory, then the cgroups below which the hosts have theirs.
set -eu
directory=$1
shift

remove_cgroups() {
    local parent cgroup status=0
    for parent in "$@"; do
        for cgroup in "$parent/${directory##*/}"-*; do
            # A paused host cannot shut down.
            [ ! -e "$cgroup/cgroup.freeze" ] || echo 0 >"$cgroup/cgroup.freeze"
            [ ! -d "$cgroup" ] || find "$cgroup" -depth -type d -delete || status=1
        done
    done
    return $status
}

# If the test was killed, the hosts are still shutting down.
clean_up() {
    for _ in {1..300}; do
        if remove_cgroups "$@" && { [ -e "$directory/keep" ] || rm -rf "$directory"; }; then
            return
        fi
        sleep 0.1
    done 2>/dev/null
}
trap 'clean_up "$@"' EXIT

ip link set lo up
ip link add switch address 02:00:00:00:00:fe up type bridge
ip address add 192.0.2.254/24 dev switch

echo $$
read -r _ || true
