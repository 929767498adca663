# shellcheck shell=bash
# Large results report their size and do not hide the responses to adjacent small queries.

traffic() {
    python3 - "$MARIADB" <<'END'
import sys

import MySQLdb

database = MySQLdb.connect(host="127.0.0.1", port=int(sys.argv[1]), user="root")
ask = database.cursor()
for number in range(500):
    ask.execute(f"SELECT {number} AS small_answer")
    ask.fetchall()
    if number % 100 == 50:
        ask.execute("SELECT seq, REPEAT('x', 120) AS large_answer FROM mysql.seq_1_to_300")
        assert len(ask.fetchall()) == 300
    if number % 100 == 70:
        try:
            ask.execute("SELECT missing_column AS small_answer")
        except MySQLdb.OperationalError:
            pass
END
}

actual() {
    ask "SELECT Enum(response_status), Count(row) FROM l7_flow_log WHERE server_port = $MARIADB
        AND request_resource LIKE '%_answer%' GROUP BY response_status
        ORDER BY response_status"
    ask "SELECT attribute.db.response.returned_rows, Count(row) FROM l7_flow_log WHERE server_port = $MARIADB
        AND request_resource LIKE '%large_answer%' AND response_length > 36000 GROUP BY 1"
}

expected() {
    cat <<'END'
normal,505
client error,5
300,5
END
}
