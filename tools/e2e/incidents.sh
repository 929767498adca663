# shellcheck shell=bash
# ./dev incidents: switches on the demo's incidents one by one and checks their diagnosis. Sourced by ./dev.

incidents_usage="usage: ./dev incidents [--healthy-minutes N] [NAME ...]
  NAME               any of: healthy ${INCIDENTS[*]} (default: all)
  --healthy-minutes  for how long 'healthy' must give no finding (default: 5)"

cmd_incidents() (
    local minutes=5 names=()
    while [ $# -gt 0 ]; do
        case $1 in
            --healthy-minutes) shift; minutes=${1:-} ;;
            *)
                [[ " healthy ${INCIDENTS[*]} " == *" $1 "* ]] ||
                    fail "unknown incident '$1'" "$incidents_usage"
                names+=("$1")
                ;;
        esac
        shift
    done
    [[ "$minutes" =~ ^[0-9]+$ ]] || fail "--healthy-minutes requires a number" "$incidents_usage"
    [ ${#names[@]} != 0 ] || names=(healthy "${INCIDENTS[@]}")
    setup_packages chromium
    demo_start
    show_once
    METAFLOW_URL=http://127.0.0.1:$HTTP_PORT METAFLOW_PROGRAM=$CARGO_TARGET_DIR/debug/metaflow \
        METAFLOW_INCIDENTS=${names[*]} METAFLOW_INCIDENT_FILE=$INCIDENT_FILE \
        METAFLOW_HISTORY_SECONDS=$HEALTHY_SECONDS METAFLOW_HEALTHY_SECONDS=$((60 * minutes)) \
        in_ui node tests/incidents.test.js ||
        fail "the diagnosis of incidents" "see the failures above"
)
