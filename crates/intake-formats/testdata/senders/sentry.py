"""Sentry's Python SDK: sentry.py ADDRESS."""

import sys

import sentry_sdk

dsn = f"http://key@{sys.argv[1]}/1"
sentry_sdk.init(dsn=dsn, release="shop@1.2", environment="test", server_name="web-1", traces_sample_rate=1)


def reserve(item):
    raise ValueError(f"out of stock: {item}")


sentry_sdk.set_tag("city", "Bern")
with sentry_sdk.start_span(name="GET /cart", attributes={"sentry.op": "http.server"}):
    with sentry_sdk.start_span(name="SELECT", attributes={"sentry.op": "db", "rows": 3}):
        for item in ["tea", "milk"]:
            try:
                reserve(item)
            except ValueError:
                sentry_sdk.capture_exception()
        sentry_sdk.logger.warning("low stock")
sentry_sdk.capture_message("restocked")
sentry_sdk.flush(60)
