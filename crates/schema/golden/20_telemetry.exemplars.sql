CREATE TABLE IF NOT EXISTS telemetry.`exemplars`
(
    `time` DateTime64(3, 'UTC') COMMENT 'time of the exemplar' CODEC(Delta, ZSTD(1)),
    `metric` String COMMENT 'metric name' CODEC(ZSTD(1)),
    `series_id` UInt64 COMMENT 'the series that the exemplar belongs to' CODEC(ZSTD(1)),
    `value` Float64 COMMENT 'observed value' CODEC(ZSTD(1)),
    `labels` Map(String, String) COMMENT 'labels of the exemplar, usually trace_id and span_id' CODEC(ZSTD(1)),
    INDEX by_time `time` TYPE minmax GRANULARITY 1
)
ENGINE = ReplacingMergeTree
PARTITION BY toStartOfDay(time)
ORDER BY (metric, series_id, time)
TTL toDateTime(time) + INTERVAL 15 DAY
SETTINGS non_replicated_deduplication_window = 10000, ttl_only_drop_parts = 1, index_granularity = 8192, fsync_after_insert = 1, fsync_part_directory = 1
COMMENT 'Exemplars of third-party metrics.';
