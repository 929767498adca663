# shellcheck shell=bash
# DNS queries over TCP, and their errors, equal those of concurrent dnspython clients.

PEER=dns_queries PROTOCOL=DNS PORT=28340 PACKAGES=(python3-dnspython)
# shellcheck source=/dev/null
. "$FIELD/peers/common.sh"
