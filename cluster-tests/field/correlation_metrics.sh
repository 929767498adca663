# shellcheck shell=bash
# A process's own metrics and the requests that the agent observed are joined by their tags.

prepare() { setup_senders; }

traffic() {
    use_senders
    OTEL_METRIC_EXPORT_INTERVAL=1000 OTEL_SEMCONV_STABILITY_OPT_IN=http shop otel-py joined 28670
    warm_up 28670 joined
    order 28670 1 40
}

actual() {
    promql "$(documented 'Join metrics from different sources')" |
        awk -F, '/joined/ { print $1, ($NF > 0 && $NF < 1) }'
}

expected() { echo "joined.py 1"; }
