# shellcheck shell=bash
# A streaming gRPC call is one request, with the status and the time of its end.

traffic() {
    python3 - <<'END'
import time
from concurrent import futures

import grpc


def answer(requests, context):
    fails = b"fail" in list(requests)
    for _ in range(3):
        yield bytes(100)
        time.sleep(0.5)
    if fails:
        context.abort(grpc.StatusCode.DATA_LOSS, "too late")


class Service(grpc.GenericRpcHandler):
    def service(self, call):
        return grpc.stream_stream_rpc_method_handler(answer)


server = grpc.server(futures.ThreadPoolExecutor(30))
server.add_generic_rpc_handlers([Service()])
server.add_insecure_port("127.0.0.1:28232")
server.start()
with grpc.insecure_channel("shop.test:28232") as channel:
    grpc.channel_ready_future(channel).result()
    methods = {"Download": [b"x"], "Late": [b"fail"], "Talk": [b"x"] * 4}
    calls = [
        channel.stream_stream(f"/shop.Orders/{method}")(iter(messages))
        for method, messages in list(methods.items()) * 10
    ]
    for call in calls:
        try:
            list(call)
        except grpc.RpcError:
            pass
server.stop(None)
END
}

actual() {
    local table
    for table in application requests; do
        query "SELECT endpoint, Sum(request), Sum(response), Sum(error), Avg(ttlb) - Avg(rrt) FROM $table
            WHERE server_port = 28232 GROUP BY endpoint ORDER BY endpoint"
    done | awk -F, -v OFS=, '{ $5 = $5 > 1300000 && $5 < 3000000 ? "1.5 s" : $5; print }'
}

expected() {
    for _ in 1 2; do printf '/shop.Orders/%s,1.5 s\n' Download,10,10,0 Late,10,10,10 Talk,10,10,0; done
}
