# shellcheck shell=bash
# MariaDB's statements and errors equal those of concurrent PyMySQL clients.

PEER=mysql PROTOCOL=MySQL PORT=28335 TLS="c-p s-p"
# shellcheck source=/dev/null
. "$FIELD/peers/common.sh"
