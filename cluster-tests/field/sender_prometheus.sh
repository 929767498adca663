# shellcheck shell=bash
# PromQL returns what Prometheus does, for what it sent by remote write 1.0 and 2.0 and what vmagent sent.

prepare() { setup_prometheus || skip_case "it needs Debian's packages"; }

# Both scrape Prometheus, which also receives vmagent's samples and is the reference.
start_scrapers() {
    use_senders
    local address=127.0.0.1:$((28640 + $1)) job via
    for job in "prometheus-$1" "vmagent-$1"; do
        cat >"$job.yml" <<END
global: {scrape_interval: 1s}
scrape_configs:
  - job_name: $job
    static_configs: [{targets: ["$address"]}]
    metric_relabel_configs:
      - {source_labels: [__name__], regex: "prometheus_http_request.*|process_.*|go_gc_dur.*", action: keep}
END
    done
    echo remote_write: >>"prometheus-$1.yml"
    for via in prometheus.WriteRequest io.prometheus.write.v2.Request; do
        cat >>"prometheus-$1.yml" <<END
  - url: $NODE_URL/api/v1/write
    protobuf_message: $via
    send_native_histograms: true
    queue_config: {batch_send_deadline: 1s, max_shards: 1}
    write_relabel_configs:
      - {source_labels: [job], regex: prometheus-$1, action: keep}
      - {target_label: via, replacement: $via}
END
    done
    background prometheus "--config.file=prometheus-$1.yml" "--web.listen-address=$address" \
        "--storage.tsdb.path=prometheus-$1" --web.enable-remote-write-receiver \
        --enable-feature=native-histograms
    SCRAPERS=("$!")
    until_true 60 "the start of Prometheus" curl -fs -o /dev/null "$address/-/ready"
    background vmagent "-promscrape.config=vmagent-$1.yml" -httpListenAddr=127.0.0.1:0 -remoteWrite.queues=1 \
        "-remoteWrite.tmpDataPath=vmagent-$1" "-remoteWrite.url=$NODE_URL/api/v1/write" \
        "-remoteWrite.url=http://$address/api/v1/write" -remoteWrite.forcePromProto=false,true \
        -remoteWrite.retryMaxInterval=2s
    SCRAPERS+=("$!")
    until_true 120 "the first scrapes" has_scrapes "$1" "$EPOCHSECONDS"
}

# has_scrapes RUN TIME: succeeds once all three streams have delivered ten scrapes after that time.
has_scrapes() {
    [ "$(query "SELECT series_id FROM samples WHERE metric = 'up' AND label.job LIKE '%-$1' AND time > $2
        GROUP BY 1 HAVING Count(row) >= 10" | wc -l)" = 3 ]
}

stop_scrapers() {
    local time=$EPOCHSECONDS job
    echo "$time" >"$DEMO/scraped-$1"
    until_true 120 "the last scrapes" has_scrapes "$1" "$time"
    for job in prometheus prometheus vmagent; do
        python3 "$SENDER_SOURCES/compare.py" "http://127.0.0.1:$((28640 + $1))" "$time" "job='$job-$1'"
    done >"$DEMO/reference-$1"
    kill "${SCRAPERS[@]}"
}

stored() {
    local matchers
    for matchers in "job='prometheus-$1',via=~"{"'prom.*'","'io.*'"} "job='vmagent-$1'"; do
        python3 "$SENDER_SOURCES/compare.py" "http://127.0.0.1:$HTTP_PORT/prometheus" \
            "$(cat "$DEMO/scraped-$1")" "$matchers"
    done
    echo "2 sums of native histograms"
}

sent() {
    cat "$DEMO/reference-$1"
    echo "$(grep -c '^2 .*buckets' "$DEMO/reference-$1") sums of native histograms"
}

traffic() { start_scrapers 0 && stop_scrapers 0; }
actual() { stored 0; }
expected() { sent 0; }
