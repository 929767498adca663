# shellcheck shell=bash
# The requests and errors of a NATS server equal those of concurrent nats-py clients.

PEER=nats PROTOCOL=NATS PORT=28303 TLS="c-p s-p" PACKAGES=(nats-server)
# shellcheck source=/dev/null
. "$FIELD/peers/common.sh"
