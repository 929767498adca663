"""Load for the field tests: python3 users.py URL COUNT USERS [PAUSE].

Requests URL/work/1 to URL/work/COUNT. Each user keeps one connection and pauses between requests, for up to
0.3 or PAUSE seconds."""

import http.client
import random
import ssl
import sys
import time
from concurrent.futures import ThreadPoolExecutor

scheme, address = sys.argv[1].split("://")
count, users = map(int, sys.argv[2:4])
pause = float(sys.argv[4]) if sys.argv[4:] else 0.3


def user(first):
    if scheme == "https":
        connection = http.client.HTTPSConnection(address, context=ssl._create_unverified_context())
    else:
        connection = http.client.HTTPConnection(address)
    for number in range(first, count + 1, users):
        connection.request("GET", f"/work/{number}")
        response = connection.getresponse()
        response.read()
        assert response.status == 200, response.status
        time.sleep(random.random() * pause)


with ThreadPoolExecutor(users) as pool:
    list(pool.map(user, range(1, users + 1)))
