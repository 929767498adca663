# shellcheck shell=bash
# Memcached's requests and errors equal those of concurrent pymemcache clients.

PEER=memcached PROTOCOL=Memcached PORT=28301 TLS="c-p s-p" PACKAGES=(memcached python3-pymemcache)
# shellcheck source=/dev/null
. "$FIELD/peers/common.sh"
