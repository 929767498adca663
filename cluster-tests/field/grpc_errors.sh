# shellcheck shell=bash
# gRPC methods and errors are reported regardless of message size.

traffic() {
    python3 - <<'END'
from concurrent import futures

import grpc


def answer(request, context):
    if request.startswith(b"bad"):
        context.abort(grpc.StatusCode.NOT_FOUND, "there is no such thing")
    return bytes(5_000)


class Service(grpc.GenericRpcHandler):
    def service(self, call):
        return grpc.unary_unary_rpc_method_handler(answer)


server = grpc.server(futures.ThreadPoolExecutor(4))
server.add_generic_rpc_handlers([Service()])
server.add_insecure_port("127.0.0.1:28028")
server.start()
with grpc.insecure_channel("shop.test:28028") as channel:
    for number in range(100):
        call = channel.unary_unary(f"/shop.Orders/Method{number % 4}")
        try:
            call((b"bad" if number % 10 == 0 else b"good") + bytes(5_000), wait_for_ready=True)
        except grpc.RpcError:
            pass
server.stop(None)
END
}

actual() {
    query "SELECT endpoint, Sum(request), Sum(error) FROM application WHERE server_port = 28028
        GROUP BY endpoint ORDER BY endpoint"
}

expected() {
    cat <<'END'
/shop.Orders/Method0,25,5
/shop.Orders/Method1,25,0
/shop.Orders/Method2,25,5
/shop.Orders/Method3,25,0
END
}
