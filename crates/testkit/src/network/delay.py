"""Joins two new tap devices, `near` and `far`, and delays the frames in both directions.

Each line on stdin sets the one-way delay in milliseconds. Frames keep their order. Unlike netem, this works
on every kernel.
"""

import collections
import fcntl
import os
import select
import struct
import time

TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x2, 0x1000


def tap(name):
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    return device


near, far = tap("near"), tap("far")
print("ready", flush=True)
delay, frames = 0, collections.deque()
while True:
    timeout = max(0, frames[0][0] - time.monotonic()) if frames else None
    for source in select.select([0, near, far], [], [], timeout)[0]:
        data = os.read(source, 65536)
        if source != 0:
            frames.append((time.monotonic() + delay, far if source == near else near, data))
        elif data:
            delay = int(data.split()[-1]) / 1000
        else:
            raise SystemExit
    while frames and frames[0][0] <= time.monotonic():
        _, target, data = frames.popleft()
        try:
            os.write(target, data)
        except OSError:
            pass  # The device is not up yet.
