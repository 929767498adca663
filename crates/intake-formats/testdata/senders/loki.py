"""python-logging-loki, which sends JSON: loki.py ADDRESS."""

import logging
import sys

import logging_loki

url = f"http://{sys.argv[1]}/loki/api/v1/push"
logger = logging.getLogger("cart")
logger.addHandler(logging_loki.LokiHandler(url=url, tags={"application": "shop"}, version="1"))
logger.error("out of stock\nsecond line", extra={"tags": {"city": "Zürich"}})
