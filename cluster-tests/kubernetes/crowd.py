"""Makes up pods through the API of a Kubernetes: python3 crowd.py PORT PODS SECONDS.

They are on a machine that does not exist, so nothing runs. When all are there, 50 a second are replaced for
so many seconds. Prints how many were replaced a second."""

import http.client
import json
import ssl
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

PORT, PODS, SECONDS = map(int, sys.argv[1:])
REPLACED_A_SECOND = 50
PATH = "namespaces/crowd/pods"
thread = threading.local()


def call(method, path, body):
    if not hasattr(thread, "api"):
        thread.api = http.client.HTTPSConnection("127.0.0.1", PORT, context=ssl._create_unverified_context())
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": "Bearer test", "Content-Type": kind}
    thread.api.request(method, f"/api/v1/{path}", json.dumps(body), headers)
    answer = thread.api.getresponse()
    text = answer.read()
    assert answer.status < 300, text


def create(number):
    metadata = {"name": f"crowd-{number}", "labels": {"app": f"app-{number % 500}", "number": str(number)}}
    container = {"name": "server", "image": "none", "env": [{"name": "STAGE", "value": "test"}]}
    spec = {
        "nodeName": "nowhere",
        "serviceAccountName": "crowd",
        "containers": [container],
        "tolerations": [{"operator": "Exists"}],
    }
    call("POST", PATH, {"metadata": metadata, "spec": spec})
    address = f"10.89.{number // 250}.{number % 250 + 1}"
    call("PATCH", f"{PATH}/crowd-{number}/status", {"status": {"phase": "Running", "podIP": address}})


def replace(number):
    time.sleep(max(0, begin + number / REPLACED_A_SECOND - time.monotonic()))
    call("DELETE", f"{PATH}/crowd-{number}", {"gracePeriodSeconds": 0})
    create(PODS + number)


call("POST", "namespaces", {"metadata": {"name": "crowd"}})
call("POST", "namespaces/crowd/serviceaccounts", {"metadata": {"name": "crowd"}})
taints = [{"key": "made-up", "effect": "NoSchedule"}]
call("POST", "nodes", {"metadata": {"name": "nowhere"}, "spec": {"taints": taints}})
with ThreadPoolExecutor(8) as pool:
    list(pool.map(create, range(PODS)))
    begin = time.monotonic()
    replaced = len(list(pool.map(replace, range(SECONDS * REPLACED_A_SECOND))))
print(round(replaced / (time.monotonic() - begin)))
