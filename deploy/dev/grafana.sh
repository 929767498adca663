# shellcheck shell=bash
# ./dev grafana: builds the Grafana plugin, and tests it and the dashboards against the demo. Sourced by
# ./dev. The plugin has its own npm packages, which no other subcommand installs.

GRAFANA_PLUGIN=metaflow-datasource

build_grafana_plugin() {
    local dir=$CARGO_TARGET_DIR/grafana
    rm -rf "$dir"
    in_npm_package ui/grafana tsc || fail "the plugin's types" "see the output above"
    in_npm_package ui/grafana node build.js "$dir/$GRAFANA_PLUGIN"
    (cd "$dir" && python3 -m zipfile --create "$GRAFANA_PLUGIN.zip" "$GRAFANA_PLUGIN")
    say "plugin: $dir/$GRAFANA_PLUGIN.zip"
}

# The demo is stopped when this function returns.
check_grafana() (
    setup_to_run
    setup_packages chromium
    demo_start
    show_once
    METAFLOW_URL=http://127.0.0.1:$HTTP_PORT METAFLOW_PLUGIN=$CARGO_TARGET_DIR/grafana/$GRAFANA_PLUGIN.zip \
        in_npm_package ui/grafana node --test --test-concurrency=1 "tests/*.test.js" ||
        fail "Grafana tests" "see the failures above"
)

verb_grafana() {
    [[ $* =~ ^(build)?$ ]] || fail "unknown argument '$*'" "usage: ./dev grafana [build]"
    build_grafana_plugin
    [ $# = 1 ] || check_grafana
}
