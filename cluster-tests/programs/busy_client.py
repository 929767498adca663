"""Sends HTTP requests on 30 connections until the file `stop` exists. Random pauses keep them out of step.

Usage: busy_client.py SERVER
"""

import http.client
import os
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor

CONNECTIONS = 30


def send(server):
    connection = http.client.HTTPConnection(server)
    while not os.path.exists("stop"):
        time.sleep(random.uniform(0, 0.05))
        connection.request("GET", "/orders")
        connection.getresponse().read()


with ThreadPoolExecutor(CONNECTIONS) as pool:
    list(pool.map(send, [sys.argv[1]] * CONNECTIONS))
