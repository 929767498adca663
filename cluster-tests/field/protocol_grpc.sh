# shellcheck shell=bash
# A gRPC server's calls and errors equal those of concurrent clients.

PEER=grpc_calls PROTOCOL=gRPC PORT=28332 TLS="c-p s-p"
# shellcheck source=/dev/null
. "$FIELD/peers/common.sh"
