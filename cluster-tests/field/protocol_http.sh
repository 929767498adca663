# shellcheck shell=bash
# An HTTP server's requests and errors equal those of concurrent clients.

PEER=http1 PROTOCOL=HTTP PORT=28331 TLS="c-p s-p"
# shellcheck source=/dev/null
. "$FIELD/peers/common.sh"
