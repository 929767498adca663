"""Sends ten requests per second, whether or not earlier ones have finished."""

import random
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.request import Request, urlopen

from common import url

REQUESTS = [
    ("GET", "/api/products"),
    ("GET", "/api/products/{product}"),
    ("POST", "/api/checkout/{customer}"),
    ("PUT", "/api/cart/{customer}?product={product}"),
    ("GET", "/api/products/{anything}"),
    ("GET", "/api/cart/{customer}"),
    ("GET", "/api/products"),
    ("POST", "/api/checkout/{customer}"),
    ("GET", "/api/products/{product}"),
    ("GET", "/"),
]


def send(method, path):
    # The catalog has 50 products, so a few requests get a 404.
    path = path.format(
        customer=random.randint(1000, 1999), product=random.randint(1, 50), anything=random.randint(1, 55)
    )
    try:
        urlopen(Request(url("nginx") + path, method=method), timeout=8).read()
    except OSError as error:
        print(method, path, error)


with ThreadPoolExecutor(100) as pool:
    while True:
        for request in REQUESTS:
            pool.submit(send, *request)
            time.sleep(0.1)
