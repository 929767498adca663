# shellcheck shell=bash
# Large results report their size and do not hide the responses to adjacent small queries.

traffic() {
    python3 - "$MARIADB" <<'END'
import sys

import MySQLdb

database = MySQLdb.connect(host="shop.test", port=int(sys.argv[1]), user="root")
cursor = database.cursor()
for number in range(500):
    cursor.execute(f"SELECT {number} AS small_result")
    cursor.fetchall()
    if number % 100 == 50:
        cursor.execute("SELECT seq, REPEAT('x', 120) AS large_result FROM mysql.seq_1_to_300")
        assert len(cursor.fetchall()) == 300
    if number % 100 == 70:
        try:
            cursor.execute("SELECT missing_column AS small_result")
        except MySQLdb.OperationalError:
            pass
END
}

actual() {
    query "SELECT Enum(response_status), Count(row) FROM requests WHERE server_port = $MARIADB
        AND request_resource LIKE '%_result%' GROUP BY response_status
        ORDER BY response_status"
    query "SELECT attribute.db.response.returned_rows, Count(row) FROM requests
        WHERE server_port = $MARIADB
        AND request_resource LIKE '%large_result%' AND response_length > 36000 GROUP BY 1"
}

expected() {
    cat <<'END'
normal,505
client error,5
300,5
END
}
