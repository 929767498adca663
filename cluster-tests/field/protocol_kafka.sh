# shellcheck shell=bash
# The Produce requests of librdkafka's mock broker equal the deliveries of concurrent producers.

PEER=kafka PROTOCOL=Kafka PORT=0 PACKAGES=(python3-confluent-kafka)
# shellcheck source=/dev/null
. "$FIELD/peers/common.sh"
