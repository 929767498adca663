# shellcheck shell=bash
# The requests and errors of a NATS server equal those of concurrent nats-py clients.

PEER=nats PROTOCOL=NATS PACKAGES=(nats-server)
# shellcheck source=/dev/null
. "$FIELD/peers/common.sh"
