# shellcheck shell=bash
# PostgreSQL's statements and errors equal those of concurrent Psycopg clients.

PEER=postgresql PROTOCOL=PostgreSQL PORT=28334 TLS="c-p s-p"
# shellcheck source=/dev/null
. "$FIELD/peers/common.sh"
