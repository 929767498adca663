#!/usr/bin/env bash
# Records the captures in this directory: real clients and servers on loopback, in a new network namespace.
# tests/captures/recorded.rs lists the same requests, so change both together. Run as root:
#
#     apt-get install bind9-dnsutils curl dnsmasq-base iproute2 libdbd-mariadb-perl mariadb-server \
#         nghttp2-client nginx-light openssl postgresql redis-server tcpdump
#     crates/protocols/testdata/record.sh [nginx|redis|mariadb|postgresql|dnsmasq ...]
#
# The clients print what they received. Some of the requests fail on purpose.
set -Eeuo pipefail

if [ -z "${IN_NAMESPACE:-}" ]; then
    # The PID namespace stops the servers when the script exits.
    IN_NAMESPACE=1 exec unshare --net --pid --fork --kill-child --mount-proc "$0" "$@"
fi
OUT=$(cd "$(dirname "$0")" && pwd)
WORK=$(mktemp -d)
trap 'rm -rf "$WORK"' EXIT
chown nobody "$WORK"
chmod 755 "$WORK"
cd "$WORK"
ip link set lo up

wait_until() {
    for _ in $(seq 1200); do
        if "$@" &>/dev/null; then return; fi
        sleep 0.1
    done
    echo "timed out waiting for: $*" >&2
    exit 1
}

is_listening() { [ -n "$(ss -Hltn "sport = $1")" ]; }

# capture NAME PORT COMMAND...
capture() {
    local file=$OUT/$1.pcap port=$2 tcpdump
    echo "== $1"
    shift 2
    wait_until is_listening "$port"
    tcpdump --immediate-mode -U -B 65536 -s 4096 -i lo -w - "port $port" >"$file" 2>tcpdump.log &
    tcpdump=$!
    wait_until grep listening tcpdump.log
    "$@" || true
    # Let tcpdump write the last packets.
    sleep 1
    kill "$tcpdump"
    wait "$tcpdump"
    grep '^0 packets dropped' tcpdump.log
    rm tcpdump.log
}

record_nginx() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=shop.test \
        -keyout key.pem -out certificate.pem 2>/dev/null
    cat >nginx.conf <<'END'
pid nginx.pid;
events {}
http {
    access_log off;
    server {
        listen 80;
        listen 8080 http2;
        listen 443 ssl;
        ssl_certificate certificate.pem;
        ssl_certificate_key key.pem;
        location /items { return 200 "item\n"; }
        # The filter makes the length unknown, so the response is chunked.
        location /orders { ssi on; ssi_types *; return 201 "created\n"; }
        location /missing { return 404 "missing\n"; }
        location /broken { return 503 "broken\n"; }
    }
}
END
    nginx -p "$WORK" -c nginx.conf
    local curl=(curl --silent --show-error --noproxy '*' --connect-to ::127.0.0.1: -w '%{http_code}\n')
    capture http1 80 "${curl[@]}" 'http://shop.test/items/42?token=secret' http://shop.test/missing \
        --next "${curl[@]:1}" --data item=42 http://shop.test/orders \
        --next "${curl[@]:1}" --head http://shop.test/broken
    capture http2 8080 nghttp --stat --header ':authority: shop.test' \
        http://127.0.0.1:8080/{items/42,missing,broken}
    capture tls 443 "${curl[@]}" https://shop.test/items/42
}

record_redis() {
    redis-server --save '' >/dev/null &
    local command words word
    for command in 'SET cart:1 apple' 'GET cart:1' 'INCR cart:1' 'LRANGE queue 0 -1'; do
        read -ra words <<<"$command"
        printf '*%d\r\n' ${#words[@]}
        for word in "${words[@]}"; do printf '$%d\r\n%s\r\n' ${#word} "$word"; done
    done >commands.txt
    capture redis 6379 bash -c 'redis-cli -r 2 RPUSH queue a b; redis-cli --pipe <commands.txt'
}

record_mariadb() {
    mariadb-install-db --no-defaults --user=nobody --datadir="$WORK/mariadb" >/dev/null
    mariadbd --no-defaults --user=nobody --datadir="$WORK/mariadb" --socket="$WORK/mariadb.sock" \
        --skip-grant-tables 2>/dev/null &
    local client=(mariadb --no-defaults --host 127.0.0.1 --user shop --force)
    wait_until "${client[@]}" -e 'CREATE DATABASE shop; CREATE TABLE shop.items (id INT, name TEXT)'
    printf '%s\n' "INSERT INTO items VALUES (1, 'apple'), (2, 'pear');" \
        'SELECT name FROM items WHERE id > 0;' 'SELECT name FROM missing;' >statements.sql
    capture mysql 3306 "${client[@]}" shop -e 'source statements.sql'
    capture mysql_compressed 3306 "${client[@]}" --compress shop -e 'source statements.sql'
    # shellcheck disable=SC2016 # Perl variables
    capture mysql_prepared 3306 perl -MDBI -le '
        my $db = DBI->connect("dbi:MariaDB:shop;host=127.0.0.1;mariadb_server_prepare=1", "shop");
        print $db->selectrow_array("SELECT id FROM items WHERE name = ?", undef, "pear");
        $db->disconnect'
}

record_postgresql() {
    local bin
    bin=$(printf '%s\n' /usr/lib/postgresql/*/bin | tail -1)
    runuser -u nobody -- "$bin/initdb" --no-sync --auth trust --username shop postgresql >/dev/null
    runuser -u nobody -- "$bin/postgres" -D postgresql -k "$WORK" 2>/dev/null &
    export PGHOST=127.0.0.1 PGUSER=shop PGDATABASE=postgres PGSSLMODE=disable PGGSSENCMODE=disable
    wait_until psql -c 'CREATE TABLE items (id INT, name TEXT)'
    capture postgresql 5432 psql -c "INSERT INTO items VALUES (1, 'apple'), (2, 'pear')" \
        -c 'SELECT name FROM items WHERE id > 0' -c 'SELECT name FROM missing'
    echo 'SELECT name FROM items WHERE id = :id' >statement.sql
    capture postgresql_prepared 5432 pgbench --no-vacuum --protocol prepared --transactions 2 \
        --define id=1 --file statement.sql
}

record_dnsmasq() {
    dnsmasq --keep-in-foreground --conf-file=/dev/null --pid-file= --no-resolv --no-hosts --local=/test/ \
        --host-record=shop.test,10.0.0.7 --mx-host=shop.test,mail.test,10 &
    local questions=(@127.0.0.1 +noall +answer +comments
        shop.test A shop.test MX missing.test A example.com A)
    capture dns 53 dig "${questions[@]}"
    capture dns_tcp 53 dig +tcp +keepopen "${questions[@]}"
}

[ $# -gt 0 ] || set -- nginx redis mariadb postgresql dnsmasq
for server in "$@"; do "record_$server"; done
