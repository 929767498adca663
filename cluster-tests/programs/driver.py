"""Sends TRACES requests for /t/0x, /t/1x, ... to an HTTP server on this host.

Usage: driver.py PORT TRACES CONNECTIONS RATE [tls]. RATE is in requests per second; 0 is unlimited."""

import http.client
import itertools
import ssl
import sys
import threading
import time

port, traces, connections, rate = map(int, sys.argv[1:5])
context = ssl._create_unverified_context() if sys.argv[5:] == ["tls"] else None
numbers = itertools.count()
begin = time.monotonic()
failures = []


def send_requests():
    if context:
        connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=30, context=context)
    else:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    for number in numbers:
        if number >= traces or failures:
            break
        if rate:
            time.sleep(max(0.0, begin + number / rate - time.monotonic()))
        try:
            connection.request("GET", f"/t/{number}x")
            response = connection.getresponse()
            response.read()
            if response.status != 200:
                failures.append(f"{number}: {response.status}")
        except Exception as error:
            failures.append(f"{number}: {error!r}")
    connection.close()


threads = [threading.Thread(target=send_requests) for _ in range(connections)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
if failures:
    sys.exit(f"{failures[:5]}")
