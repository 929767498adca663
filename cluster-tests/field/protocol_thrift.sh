# shellcheck shell=bash
# The calls and exceptions of an Apache Thrift server equal those of its concurrent clients.

PEER=thrift PROTOCOL=Thrift PORT=28305 TLS="c-p s-p" PACKAGES=(python3-thrift thrift-compiler)
# shellcheck source=/dev/null
. "$FIELD/peers/common.sh"
