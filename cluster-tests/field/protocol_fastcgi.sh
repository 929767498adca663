# shellcheck shell=bash
# PHP-FPM's requests and errors equal those of concurrent clients of the nginx in front of it.

PEER=fastcgi PROTOCOL=FastCGI PORT=28304 PACKAGES=(nginx-common php-fpm)
# shellcheck source=/dev/null
. "$FIELD/peers/common.sh"
