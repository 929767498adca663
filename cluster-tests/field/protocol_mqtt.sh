# shellcheck shell=bash
# Mosquitto's requests and errors equal those of concurrent Paho clients.

PEER=mqtt PROTOCOL=MQTT PACKAGES=(mosquitto)
# shellcheck source=/dev/null
. "$FIELD/peers/common.sh"
