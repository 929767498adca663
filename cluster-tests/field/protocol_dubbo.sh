# shellcheck shell=bash
# The calls and errors of a dubbo-js provider equal those of its concurrent consumers.

PEER=dubbo PROTOCOL=Dubbo PORT=28309
# shellcheck source=/dev/null
. "$FIELD/peers/common.sh"

prepare() { install_peer_clients && in_npm_package cluster-tests/field/peers true; }
