# shellcheck shell=bash
# Redis's commands and errors equal those of concurrent redis-py clients.

PEER=redis_commands PROTOCOL=Redis PORT=28333 TLS="c-p s-p"
# shellcheck source=/dev/null
. "$FIELD/peers/common.sh"
