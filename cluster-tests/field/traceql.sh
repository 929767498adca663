# shellcheck shell=bash
# TraceQL's searches and metrics give the answers that DuckDB computes from the same spans.

prepare() { setup_senders; }

traffic() {
    use_senders
    python "$SENDER_SOURCES/traceql.py" "$NODE_URL" >"$DEMO/traceql" 2>&1
}

actual() { cat "$DEMO/traceql"; }
expected() { echo "140 of 140 answers equal DuckDB's"; }
