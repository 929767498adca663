# shellcheck shell=bash
# ZooKeeper's requests and errors equal those of concurrent Kazoo clients.

PEER=zookeeper PROTOCOL=ZooKeeper PORT=28308 PACKAGES=(libzookeeper-java python3-kazoo)
# shellcheck source=/dev/null
. "$FIELD/peers/common.sh"
