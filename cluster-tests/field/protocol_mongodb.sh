# shellcheck shell=bash
# MongoDB's commands and errors equal those of concurrent PyMongo clients.

PEER=mongodb PROTOCOL=MongoDB PORT=28306 TLS="c-p s-p" PACKAGES=(python3-pymongo)
# shellcheck source=/dev/null
. "$FIELD/peers/common.sh"

# Debian has no MongoDB.
prepare() {
    have mongod || conda_package mongodb
    unpack_peer
}
