# shellcheck shell=bash
# The official Python client can call every MCP tool, with and without the initialization handshake.

install_mcp() {
    /usr/bin/python3 -m venv --clear "$CACHE/mcp" &&
        "$CACHE/mcp/bin/python" -m pip install --quiet --disable-pip-version-check --no-deps \
            -r "$FIELD/mcp/requirements.txt" &&
        cp "$FIELD/mcp/requirements.txt" "$CACHE/mcp/installed"
}

prepare() {
    cmp -s "$FIELD/mcp/requirements.txt" "$CACHE/mcp/installed" || logged "fetch the MCP client" install_mcp
}

traffic() {
    local line
    line="[\"$(date +%s%N)\", \"out of stock\"]"
    curl -s -o /dev/null shop.test:28000/mcp-test
    curl -sf "127.0.0.1:$HTTP_PORT/loki/api/v1/push" -H 'Content-Type: application/json' \
        -d "{\"streams\": [{\"stream\": {\"service_name\": \"mcp-test\"}, \"values\": [$line]}]}"
    # The results cover the last minutes, and other cases may take longer than that.
    until_true 60 "the request" has_rows "SELECT _id FROM l7_flow_log WHERE request_resource = '/mcp-test'"
    "$CACHE/mcp/bin/python" "$FIELD/mcp/client.py" "http://127.0.0.1:$HTTP_PORT/mcp" >"$DEMO/mcp" 2>&1
}

actual() { cat "$DEMO/mcp"; }

expected() { printf '%s read-only: True\n%s not called: []\n' auto auto legacy legacy; }
