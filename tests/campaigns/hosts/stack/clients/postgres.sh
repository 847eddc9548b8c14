# Writes numbers to a table with psql, or reads them. The protocol is described in client.rs.
# The third argument of `read` is another table.
set -eu
url="postgres://postgres@$2/postgres?connect_timeout=5&tcp_user_timeout=5000&keepalives_idle=2&keepalives_interval=1"
PGPASSWORD=$(cat password)
export PGPASSWORD

query() { /srv/stack/postgres/bin/psql "$url" --no-psqlrc --quiet --tuples-only --no-align --command "$1"; }

if [ "$1" = read ]; then
    query "select id from ${3:-numbers}"
    exit
fi

query 'create table numbers (id bigint)'
id=0
until [ -e stop ]; do
    id=$((id + 1))
    if query "insert into numbers values ($id)"; then
        echo "$id"
    fi
    sleep 0.3
done
