# shellcheck shell=bash
# Statements with long text or parameters are counted like short ones.

traffic() {
    python3 - "$POSTGRES" <<'END'
import sys

import psycopg

database = psycopg.connect(f"host=shop.test port={sys.argv[1]} user=postgres", autocommit=True)
database.prepare_threshold = None
database.execute("CREATE TABLE letter(text text)")
columns = ", ".join(f"length(text) AS length_{number}" for number in range(100))
for turn in range(25):
    for size in (50, 3_000, 40_000):
        database.execute("INSERT INTO letter VALUES (%s)", ["x" * size])
    database.execute(f"SELECT {columns} FROM letter WHERE 1 = %s", [2])
database.execute("DROP TABLE letter")
END
}

actual() {
    query "SELECT endpoint, Sum(request), Sum(error) FROM application WHERE server_port = $POSTGRES
        AND endpoint LIKE '%letter' GROUP BY endpoint ORDER BY endpoint"
}

expected() {
    cat <<'END'
CREATE letter,1,0
DROP letter,1,0
INSERT letter,75,0
SELECT letter,25,0
END
}
