"""Prints the results of PromQL queries, so that two servers can be compared: compare.py URL TIME MATCHERS."""

import json
import sys
from urllib.parse import urlencode
from urllib.request import urlopen

url, time, matchers = sys.argv[1:]
LATENCY = f"prometheus_http_request_duration_seconds{{{matchers}}}"
RATE = f"sum(rate({LATENCY}[10s]))"
QUERIES = [
    f'{{__name__=~".+",{matchers}}}[10m]',
    f"sum by (handler) (increase(prometheus_http_requests_total{{{matchers}}}[10s])) > 0",
    RATE,
    f"histogram_quantile(0.9, {RATE})",
    f"histogram_fraction(0, 0.01, {RATE})",
    f"histogram_sum({RATE}) / histogram_count({RATE})",
]


def rounded(value):
    if isinstance(value, dict):
        return {key: rounded(item) for key, item in sorted(value.items()) if key != "via"}
    if isinstance(value, list):
        return [rounded(item) for item in value]
    try:
        return f"{float(value):.9g}" if isinstance(value, str) else float(value)
    except ValueError:
        return value


for number, query in enumerate(QUERIES):
    with urlopen(f"{url}/api/v1/query?" + urlencode({"query": query, "time": time})) as response:
        result = json.load(response)["data"]["result"]
    for line in sorted(json.dumps(rounded(series)) for series in result):
        print(number, line)
