"""Sends 200 HTTP requests on each of 30 connections. Random pauses keep the connections out of step.

Usage: busy_client.py SERVER
"""

import http.client
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor

CONNECTIONS = 30


def send(server):
    connection = http.client.HTTPConnection(server)
    for _ in range(200):
        time.sleep(random.uniform(0, 0.05))
        connection.request("GET", "/orders")
        connection.getresponse().read()


with ThreadPoolExecutor(CONNECTIONS) as pool:
    list(pool.map(send, [sys.argv[1]] * CONNECTIONS))
