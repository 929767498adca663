"""Computes in three threads until its input ends, while 50 newer threads wait."""

import asyncio
import os
import sys
import threading
import zlib


class Basket:
    def größe(self):
        total = 0
        for number in range(100_000):
            total += number * number % 7
        return total


def price_basket():
    # `map` makes C code call Python code.
    return sum(map(Basket.größe, [Basket()]))


def handle_order():
    while True:
        price_basket()


def compress_report():
    """Runs without the GIL."""
    report = os.urandom(1 << 20)
    while True:
        zlib.compress(report)


async def render_page():
    while True:
        sum(range(100_000))


async def serve():
    await render_page()


def wait_for_work():
    threading.Event().wait()


for work in [handle_order, compress_report, lambda: asyncio.run(serve())] + [wait_for_work] * 50:
    threading.Thread(target=work, daemon=True).start()
os.setuid(65534)
# The host's PID, even in a PID namespace.
print(os.readlink("/proc/self"), flush=True)
sys.stdin.read()
os._exit(0)
