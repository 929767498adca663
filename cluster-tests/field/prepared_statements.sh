# shellcheck shell=bash
# Prepared statement executions report their SQL text, however many a connection holds.

traffic() {
    python3 - "$POSTGRES" <<'END'
import sys

import psycopg

database = psycopg.connect(f"host=shop.test port={sys.argv[1]} user=postgres", autocommit=True)
database.prepare_threshold = 0
database.prepared_max = 600
for turn in range(2):
    for number in range(500):
        database.execute(f"SELECT %s::int AS prepared_{number}", [turn])
END
}

actual() {
    query "SELECT Count(row) FROM requests WHERE server_port = $POSTGRES
        AND request_type = 'EXECUTE' AND request_resource LIKE '%prepared_%'"
    query "SELECT Count(row) FROM requests WHERE server_port = $POSTGRES
        AND request_resource = '' AND request_type = 'EXECUTE'"
}

expected() { printf '1000\n0\n'; }
