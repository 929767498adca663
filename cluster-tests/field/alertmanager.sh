# shellcheck shell=bash
# An Alertmanager that starts late gets a firing alert with its labels and link, and then its resolution.

ALERTMANAGER=127.0.0.1:28093

prepare() {
    [ -x "$CACHE/alertmanager/usr/bin/prometheus-alertmanager" ] ||
        logged "fetch Alertmanager" unpack_packages "$CACHE/alertmanager" prometheus-alertmanager
}

active_alerts() {
    curl -sf "$ALERTMANAGER/api/v2/alerts" | python3 -c '
import json, sys
for it in json.load(sys.stdin):
    page = it["generatorURL"].split("/", 3)[3].split("?")[0]
    print(it["status"]["state"], it["annotations"]["summary"], page)
    print(*(f"{name}={value}" for name, value in sorted(it["labels"].items())))'
}

has_failed() { metaflow ctl alert receiver list | grep -q refused; }
is_firing() { [ -n "$(active_alerts)" ]; }
is_resolved() { [ "$(curl -sf "$ALERTMANAGER/api/v2/alerts")" = "[]" ]; }
set_queue() { curl -sf "127.0.0.1:$HTTP_PORT/write" -d "field_queue,instance=10.0.0.1:80 length=$1"; }

traffic() {
    metaflow ctl alert receiver set am "http://$ALERTMANAGER" --kind alertmanager --match 'team="field"'
    metaflow ctl alert rule apply - <<'END'
groups:
  - name: field
    interval: 1s
    rules:
      - alert: LongQueue
        expr: label_replace(field_queue_length > 10, "k8s.app", "web", "", "")
        for: 2s
        labels: { team: field, service: a b }
        annotations: { summary: "{{ $value | humanize }} are waiting" }
END
    set_queue 1500
    until_true 60 "a failed notification" has_failed
    printf 'route: {receiver: none}\nreceivers: [{name: none}]\n' >alertmanager.yml
    # Debian's build reads its templates from /usr/share.
    background unshare -m sh -c "mount --bind \"\$0/usr/share\" /usr/share && exec \"\$@\"" \
        "$CACHE/alertmanager" "$CACHE/alertmanager/usr/bin/prometheus-alertmanager" \
        --config.file=alertmanager.yml \
        --storage.path=alertmanager --web.listen-address="$ALERTMANAGER" --cluster.listen-address=
    until_true 90 "the alert" is_firing
    active_alerts >"$DEMO/alertmanager.txt"
    set_queue 0
    until_true 60 "the resolution" is_resolved
    echo resolved >>"$DEMO/alertmanager.txt"
}

actual() { cat "$DEMO/alertmanager.txt"; }

expected() {
    echo "active 1.5k are waiting service/a%20b"
    echo "alertname=LongQueue instance=10.0.0.1:80 k8s_app=web service=a b team=field"
    echo resolved
}
