"""Sends numbered HTTP requests to several servers until the file `stop` exists, and keeps a ledger of them.

Usage: client.py NAME SERVER...

Each line of the file `ledger` has a request's ID, its server, and its start and end in Unix seconds. There
are no timeouts or retries: during a partition, TCP retransmits until the request gets through.
"""

import http.client
import itertools
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

INTERVAL = 0.2
REQUESTS_PER_CONNECTION = 25


def send(name, server, ledger):
    connection = http.client.HTTPConnection(server)
    for number in itertools.count(1):
        time.sleep(INTERVAL)
        if os.path.exists("stop"):
            return
        request_id, start = f"{name}-{server}-{number}", time.time()
        connection.request("GET", "/orders", headers={"X-Request-ID": request_id})
        response = connection.getresponse()
        response.read()
        assert response.status == 200, response.status
        os.write(ledger, f"{request_id} {server} {start} {time.time()}\n".encode())
        if number % REQUESTS_PER_CONNECTION == 0:
            connection.close()


def main(name, *servers):
    ledger = os.open("ledger", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    with ThreadPoolExecutor(len(servers)) as pool:
        list(pool.map(lambda server: send(name, server, ledger), servers))
    open("done", "w").close()


main(*sys.argv[1:])
