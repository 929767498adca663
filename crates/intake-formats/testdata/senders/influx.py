"""InfluxDB's Python client: influx.py ADDRESS."""

import sys

from influxdb_client import InfluxDBClient, Point
from influxdb_client.client.write_api import SYNCHRONOUS

point = Point("disk io").tag("host", "web 1").tag("mount.path", "/a,b=c").time(1_000_000_000_123, "ms")
point.field("reads", 7).field("busy", 0.5).field("ok", True).field("note", 'a "quoted"\nC:\\ line')
with InfluxDBClient(f"http://{sys.argv[1]}", "token", org="acme", enable_gzip=True) as client:
    client.write_api(SYNCHRONOUS).write("ops/raw", record=point)
