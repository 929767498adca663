"""Creates fake pods through the Kubernetes API: python3 crowd.py PORT PODS SECONDS.

The pods are bound to a fake node, so nothing runs. Once all exist, replaces 50 per second for SECONDS
seconds and prints the achieved rate."""

import http.client
import json
import ssl
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

PORT, PODS, SECONDS = map(int, sys.argv[1:])
REPLACEMENTS_PER_SECOND = 50
PATH = "namespaces/crowd/pods"
thread = threading.local()


def call(method, path, body):
    if not hasattr(thread, "api"):
        thread.api = http.client.HTTPSConnection("127.0.0.1", PORT, context=ssl._create_unverified_context())
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": "Bearer test", "Content-Type": kind}
    thread.api.request(method, f"/api/v1/{path}", json.dumps(body), headers)
    response = thread.api.getresponse()
    text = response.read()
    assert response.status < 300, text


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
    time.sleep(max(0, begin + number / REPLACEMENTS_PER_SECOND - time.monotonic()))
    call("DELETE", f"{PATH}/crowd-{number}", {"gracePeriodSeconds": 0})
    create(PODS + number)


call("POST", "namespaces", {"metadata": {"name": "crowd"}})
call("POST", "namespaces/crowd/serviceaccounts", {"metadata": {"name": "crowd"}})
taints = [{"key": "made-up", "effect": "NoSchedule"}]
call("POST", "nodes", {"metadata": {"name": "nowhere"}, "spec": {"taints": taints}})
with ThreadPoolExecutor(8) as pool:
    list(pool.map(create, range(PODS)))
    begin = time.monotonic()
    replaced = len(list(pool.map(replace, range(SECONDS * REPLACEMENTS_PER_SECOND))))
print(round(replaced / (time.monotonic() - begin)))
