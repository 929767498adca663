# shellcheck shell=bash
# RabbitMQ's requests and errors equal those of concurrent Pika clients.

PEER=amqp PROTOCOL=AMQP PORT=28307 TLS=c-p PACKAGES=(rabbitmq-server python3-pika)
# shellcheck source=/dev/null
. "$FIELD/peers/common.sh"
