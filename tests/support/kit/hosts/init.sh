# The init process of a host, in new namespaces. It exits when standard input closes, and the kernel then kills every
# process of the host. Arguments: the site's directory, the host's name, and the executable to install as `tepui`.
set -eu
site=$1
name=$2
executable=$3

read -r outer_pid _ </proc/self/stat
mount -t proc proc /proc
mount -t tmpfs -o mode=755 tmpfs /run
mount -t tmpfs tmpfs /dev/shm

echo "$name" >/proc/sys/kernel/hostname
echo "127.0.0.1 localhost $name" >/run/hosts
mount --bind /run/hosts /etc/hosts
if [ -e "$site/resolv.conf" ]; then
    # It may be a link into /run, which is empty now.
    resolver=$(readlink --canonicalize-missing /etc/resolv.conf)
    [[ $resolver != /run/* ]] || install -D /dev/null "$resolver"
    mount --bind "$site/resolv.conf" "$resolver"
fi
cat /proc/sys/kernel/random/uuid >/run/boot_id
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id

mkdir /run/bin /run/shared
touch /run/bin/tepui
mount --bind -o ro "$executable" /run/bin/tepui
mount --bind "$site/shared" /run/shared

# These mounts may hide the site's directory, so their sources are relative.
cd "$site/$name"
for directory in var/lib srv tmp; do
    mount --no-canonicalize --bind "$directory" "/$directory"
done
mount -o remount,bind,ro /
cd /srv

echo "$outer_pid"
# Bash reaps orphans while it waits.
read -r _ || true
