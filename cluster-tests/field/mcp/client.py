"""Calls every MCP tool with the official SDK, and prints whether each result has what it should."""

import asyncio
import json
import sys

from mcp import Client

SELECTOR = '{service_name="mcp-test"}'


async def check(url, mode):
    async with Client(url, mode=mode) as client:
        tools = (await client.list_tools()).tools
        unused = {tool.name for tool in tools}
        print(mode, "read-only:", all(tool.annotations.read_only_hint for tool in tools))

        async def call(name, expected, is_error=False, **arguments):
            unused.discard(name)
            result = await client.call_tool(name, arguments)
            text = result.content[0].text
            if result.is_error != is_error or expected not in text:
                print(name, arguments, "returned", text[:300])
            return text

        await call("diagnose", '"findings"')
        await call("incidents", '"unchecked"', since="12h")
        await call("alerts", '"silences"')
        await call("schema", "l7_flow_log")
        await call("schema", "server_error", table="application")
        await call("metric_names", "metaflow_requests_total")
        await call("promql", '"value"]', query="sum(rate(metaflow_requests_total[5m]))")
        await call("promql", '"samples"', query="vector(1)", since="1h")
        await call("services", '"callers"', since="5m")
        await call("requests", '"start_unix_us"', filter="/mcp-test", limit=5)
        await call("logs", "out of stock", query=SELECTOR, limit=5)
        await call("search_traces", '"values":[[', query="{}", since="5m")
        await call("sql", "line 1, column 8", is_error=True, query="SELECT nothing FROM application")
        query = "SELECT _id FROM l7_flow_log WHERE request_resource = '/mcp-test' LIMIT 1"
        for [row] in json.loads(await call("sql", '"values":[["', query=query))["values"]:
            await call("trace", '"/mcp-test"', id=row)
        print(mode, "not called:", sorted(unused))


for mode in ["auto", "legacy"]:
    asyncio.run(check(sys.argv[1], mode))
