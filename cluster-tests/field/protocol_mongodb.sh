# shellcheck shell=bash
# MongoDB's commands and errors equal those of concurrent PyMongo clients.

PEER=mongodb PROTOCOL=MongoDB PACKAGES=(python3-pymongo)
# shellcheck source=/dev/null
. "$FIELD/peers/common.sh"

# Debian has no MongoDB.
prepare() {
    if ! have mongod && [ ! -x "$PEERS/mongodb/bin/mongod" ]; then
        have micromamba || skip_case "protocol_mongodb needs mongod or micromamba"
        logged "fetch MongoDB" micromamba create -y -p "$PEERS/mongodb" -c conda-forge mongodb
    fi
    unpack_peer
}
