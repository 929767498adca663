# shellcheck shell=bash
# Other requests and their timeouts are still counted during database dumps and bulk loads.

traffic() {
    local postgres_args=(-h shop.test -p "$POSTGRES" -U postgres)
    run() { psql "${postgres_args[@]}" -q -o /dev/null -c "$1"; }
    serve 28032
    run "CREATE TABLE dumped AS SELECT number, repeat(md5(number::text), 8)
        FROM generate_series(1, 200000) number"
    run "CREATE TABLE loaded (LIKE dumped)"
    for turn in 1 2 3; do
        pg_basebackup "${postgres_args[@]}" -D "backup-$turn" -X none -c fast
        run "SELECT * FROM dumped"
        run "\\copy dumped TO 'rows'"
        run "\\copy loaded FROM 'rows'"
        mariadb -h shop.test -P "$MARIADB" -u root \
            -e "SELECT seq, REPEAT('x', 250) FROM mysql.seq_1_to_200000" >rows-of-mariadb
    done &
    seq 20 | xargs -P10 -I{} curl -s -m1 "shop.test:28032/wait=30/{}" || true
    seq 400 | xargs -I{} curl -s -o /dev/null "shop.test:28032/{}"
    wait $!
}

actual() {
    query "SELECT Sum(request), Sum(error), Sum(timeout) FROM application WHERE server_port = 28032"
    query "SELECT Enum(response_status), attribute.db.response.returned_rows, Count(row) FROM requests
        WHERE server_port = $POSTGRES AND request_resource LIKE '% * FROM dumped'
        GROUP BY 1, 2"
}

expected() {
    cat <<'END'
420,0,20
normal,200000,3
END
}
