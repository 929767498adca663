# shellcheck shell=bash
# ZooKeeper's requests and errors equal those of concurrent Kazoo clients.

PEER=zookeeper PROTOCOL=ZooKeeper PACKAGES=(libzookeeper-java python3-kazoo)
# shellcheck source=/dev/null
. "$FIELD/peers/common.sh"
