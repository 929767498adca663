"""Sends the orders 1 to 50, or to Loki the lines of standard input: send.py influx|loki|sentry SERVICE."""

import logging
import os
import sys
import time

library, service = sys.argv[1:]
url, orders = os.environ["NODE_URL"], range(1, 51)

if library == "influx":
    from influxdb_client import InfluxDBClient, Point

    start_ms = time.time_ns() // 10**6 - 60_000
    with InfluxDBClient(url, "any", org="any", enable_gzip=True) as client, client.write_api() as writer:
        for number in orders:
            point = Point("order").tag("service", service).field("number", number)
            writer.write("shop", record=point.field("note", f"order {number}").time(start_ms + number, "ms"))
elif library == "loki":
    import logging_loki

    logger = logging.getLogger("orders")
    logger.addHandler(logging_loki.LokiHandler(f"{url}/loki/api/v1/push", {"app": service}, version="1"))
    for line in sys.stdin:
        logger.warning(line.rstrip())
elif library == "sentry":
    import sentry_sdk

    sentry_sdk.init(dsn=url.replace("//", "//any@") + "/1", release=f"{service}@1", traces_sample_rate=1)
    for number in orders:
        with sentry_sdk.start_span(name="GET /order", attributes={"sentry.op": "http.server"}):
            try:
                raise ValueError(f"order {number}")
            except ValueError:
                sentry_sdk.capture_exception()
        # The SDK drops events when its queue is full.
        if number % 10 == 0:
            sentry_sdk.flush(60)
