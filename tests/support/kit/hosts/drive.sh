# Runs in a new mount namespace, and keeps an image mounted until standard input closes.
# Arguments: the image, its mount options and the mount point.
set -eu
mount -o "$2" "$1" "$3"
cd "$3"

# A process that is blocked on a frozen file system cannot be killed, so the thaw must also follow a killed test.
trap '' INT TERM HUP
echo $$
read -r _ || true
fsfreeze --unfreeze . 2>/dev/null || true
