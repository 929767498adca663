"""SkyWalking's Python agent: sky.py ADDRESS grpc|http."""

import logging
import sys
import time

from skywalking import Component, Layer, config
from skywalking.agent import agent

address, protocol = sys.argv[1:]
config.init(
    agent_collector_backend_services=address,
    agent_protocol=protocol,
    agent_name="shop",
    agent_instance_name="one",
    agent_meter_reporter_active=protocol == "grpc",
    agent_meter_reporter_period=3,
    agent_pvm_meter_reporter_active=False,
    agent_log_reporter_formatted=False,
    agent_disable_plugins=[".*"],
)
agent.start()

from skywalking.meter.counter import Counter, CounterMode
from skywalking.meter.histogram import Histogram
from skywalking.trace.carrier import Carrier
from skywalking.trace.context import get_context
from skywalking.trace.tags import TagHttpMethod, TagHttpStatusCode

if protocol == "grpc":
    Counter.Builder("orders", CounterMode.INCREMENT, (("city", "Bern"),)).build().increment(2)
    histogram = Histogram.Builder("latency", [10, 100]).build()
    for value in [5, 50, 50, 500]:
        histogram.add_value(value)

carrier = Carrier("trace1", "segment1", "3", "gateway", "two", "/", "shop:80")
with get_context().new_entry_span("/cart", carrier) as entry:
    entry.layer = Layer.Http
    entry.tag(TagHttpMethod("GET"))
    entry.tag(TagHttpStatusCode(500))
    entry.error_occurred = True
    with get_context().new_exit_span("SELECT", "db:5432", Component.Psycopg) as query:
        query.layer = Layer.Database
        logging.getLogger("cart").warning("low stock")
time.sleep(5)
