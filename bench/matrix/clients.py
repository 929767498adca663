"""Calls the interfaces of the node and its peers, which have their default ports in our network namespace."""

import json
import re
import subprocess
from collections.abc import Callable, Iterable, Sequence
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import ProxyHandler, Request, build_opener

from model import AGENT, JAEGER, NODE, PROMETHEUS, VICTORIA, Answer, members

URLS = {
    NODE: "http://127.0.0.1:20416",
    AGENT: "http://127.0.0.1:4318",
    PROMETHEUS: "http://127.0.0.1:9090",
    VICTORIA: "http://127.0.0.1:8428",
    JAEGER: "http://127.0.0.1:16686",
}
GRPC_URL = "http://127.0.0.1:20035"
ZIPKIN_URL = "http://127.0.0.1:9411"
JAEGER_ADMIN_URL = "http://127.0.0.1:14269"
SYSLOG_PORT = 5514

JSON = {"Content-Type": "application/json"}
PROTOBUF = {"Content-Type": "application/x-protobuf"}
TIMEOUT_SECONDS = 120
OPENER = build_opener(ProxyHandler({}))


class RefusalError(OSError):
    """A server has responded with an error."""


def request(url: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> bytes:
    try:
        with OPENER.open(Request(url, body, headers or {}), timeout=TIMEOUT_SECONDS) as response:
            return bytes(response.read())
    except HTTPError as error:
        raise RefusalError(f"{error.code} {error.read()[:300].decode(errors='replace')}") from error


def poster(url: str, headers: dict[str, str]) -> Callable[[bytes], bytes]:
    return lambda body: request(url, body, headers)


def grpc(method: str) -> Callable[[bytes], bytes]:
    """Python has no client for HTTP/2."""
    command = ["curl", "-sS", "--http2-prior-knowledge", "-H", "Content-Type: application/grpc"]
    command += ["--data-binary", "@-", f"{GRPC_URL}/{method}"]
    return lambda body: run(command, b"\0" + len(body).to_bytes(4) + body)


def run(command: list[str], stdin: bytes = b"") -> bytes:
    result = subprocess.run(command, input=stdin, capture_output=True, timeout=TIMEOUT_SECONDS, check=False)
    if result.returncode:
        raise RefusalError(result.stderr[:300].decode(errors="replace").strip())
    return result.stdout


def get(path: str, server: str = NODE, **parameters: object) -> Any:
    return json.loads(request(f"{URLS[server]}{path}?{urlencode(parameters)}"))


def post(path: str, **body: object) -> Any:
    return json.loads(request(URLS[NODE] + path, json.dumps(body).encode(), JSON))


def sql(statement: str) -> Any:
    return get("/v1/query/", sql=statement)["result"]["values"]


def driver(statement: str) -> Any:
    """Runs SQL as a ClickHouse driver does."""
    return json.loads(request(f"{URLS[NODE]}/", f"{statement} FORMAT JSONCompact".encode()))["data"]


def count(table: str, condition: str) -> Callable[[], float]:
    return lambda: float(sql(f"SELECT count() FROM {table} WHERE {condition}")[0][0])


def prometheus(server: str, endpoint: str, **parameters: object) -> Any:
    return get(f"{'/prometheus' if server == NODE else ''}/api/v1/{endpoint}", server, **parameters)["data"]


def explorer_page(selection: dict[str, object], fields: list[str], facets: list[str]) -> Answer:
    """Loads the chart, the list and the facets, as the UI does, and counts the rows in each."""
    chart = post("/v1/explore/chart", **selection)
    rows = post("/v1/explore/rows", **selection, fields=fields)["rows"]
    values = post("/v1/explore/facets", **selection, fields=facets)["facets"][0]["values"]
    return {"chart": sum(chart["totals"]), "list": len(rows), "facet": sum(it["count"] for it in values)}


def explorer_counts(rows: int) -> Answer:
    """What `explorer_page` returns for this many rows."""
    return {"chart": rows, "list": min(rows, 200), "facet": rows}


def cli(*arguments: object) -> Any:
    """Returns the documents that it prints, or the only one."""
    text = run(["metaflow", *map(str, arguments), "--output=json"])
    try:
        return json.loads(text)
    except ValueError:
        return [json.loads(line) for line in text.splitlines()]


def mcp(tool: str, **arguments: object) -> Any:
    call = {
        "jsonrpc": "2.0",
        "id": 1,
        "method": "tools/call",
        "params": {"name": tool, "arguments": arguments},
    }
    headers = {**JSON, "Accept": "application/json, text/event-stream"}
    result = json.loads(request(f"{URLS[NODE]}/mcp", json.dumps(call).encode(), headers))["result"]
    if result.get("isError"):
        raise RefusalError(result["content"][0]["text"])
    return json.loads(result["content"][0]["text"])


def by_key(rows: Iterable[Sequence[Any]]) -> Answer:
    """Adds up the last column by the others."""
    answer: Answer = {}
    for *cells, value in rows:
        key = ",".join(map(str, cells))
        answer[key] = answer.get(key, 0) + float(value)
    return answer


def by_labels(data: Any) -> Answer:
    """Adds up the samples of each series in a result of PromQL or LogQL."""
    return by_key(
        [*(value for name, value in sorted(series["metric"].items()) if name != "__name__"), sample[1]]
        for series in data["result"]
        for sample in series.get("values") or [series["value"]]
    )


def found(pattern: str, response: object) -> Answer:
    """The IDs in a response, whatever its layout."""
    return members(re.findall(pattern, json.dumps(response)))
