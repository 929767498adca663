"""What the shop's Python programs share."""

import logging
import os
import queue
from contextlib import contextmanager
from pathlib import Path

import psycopg

logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
logging.getLogger("werkzeug").setLevel(logging.ERROR)
idle_connections = queue.SimpleQueue()


def incident():
    return Path("incident").read_text()


def url(service):
    return f"http://{service}.shop.test:{os.environ[service.upper() + '_PORT']}"


@contextmanager
def database():
    """Lends a connection from a pool. One that fails is not returned to it."""
    try:
        connection = idle_connections.get_nowait()
    except queue.Empty:
        port = os.environ["POSTGRES_PORT"]
        connection = psycopg.connect(host="postgres.shop.test", port=port, user="postgres", autocommit=True)
    yield connection
    idle_connections.put(connection)
