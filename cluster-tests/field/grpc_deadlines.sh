# shellcheck shell=bash
# gRPC calls that pass their deadline count once, although the server responds later.

traffic() {
    python3 - <<'END'
import time
from concurrent import futures

import grpc


class Service(grpc.GenericRpcHandler):
    def service(self, call):
        return grpc.unary_unary_rpc_method_handler(lambda request, context: time.sleep(3) or b"late")


server = grpc.server(futures.ThreadPoolExecutor(20))
server.add_generic_rpc_handlers([Service()])
server.add_insecure_port("127.0.0.1:28072")
server.start()
with grpc.insecure_channel("shop.test:28072") as channel:
    grpc.channel_ready_future(channel).result()
    for _ in range(4):
        calls = [channel.unary_unary("/shop.Orders/Slow").future(b"x", timeout=1.5) for _ in range(5)]
        [call.exception() for call in calls]
    time.sleep(3)
server.stop(None)
END
}

actual() { query "SELECT Sum(request) FROM application WHERE server_port = 28072"; }

expected() { echo 20; }
