# shellcheck shell=bash
# Mosquitto's requests and errors equal those of concurrent Paho clients.

PEER=mqtt PROTOCOL=MQTT PORT=28302 TLS="c-p s-p" PACKAGES=(mosquitto)
# shellcheck source=/dev/null
. "$FIELD/peers/common.sh"
