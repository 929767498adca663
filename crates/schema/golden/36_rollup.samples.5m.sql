CREATE TABLE IF NOT EXISTS rollup.`samples.5m`
(
    `metric_key` UInt32 COMMENT 'hash of the metric name' CODEC(ZSTD(1)),
    `series_id` UInt64 COMMENT 'the series that the samples belong to' CODEC(ZSTD(1)),
    `time` DateTime64(3, 'UTC') COMMENT 'first millisecond of the interval' CODEC(Delta, ZSTD(1)),
    `version` UInt32 COMMENT 'number of distinct samples and stale markers, which grows when late ones arrive' CODEC(T64, ZSTD(1)),
    `sample_count` UInt32 COMMENT 'number of samples; 0 if they are not all finite, and cannot be summarized' CODEC(T64, ZSTD(1)),
    `first_offset` UInt32 COMMENT 'milliseconds from the start of the interval to the first sample' CODEC(ZSTD(1)),
    `last_offset` UInt32 COMMENT 'milliseconds to the last sample' CODEC(ZSTD(1)),
    `stale_offset` UInt32 COMMENT 'milliseconds to the last stale marker, plus 1; 0 if there is none or the samples cannot be summarized' CODEC(ZSTD(1)),
    `first` Float64 COMMENT 'value of the first sample' CODEC(Delta(8), ZSTD(1)),
    `last` Float64 COMMENT 'value of the last sample' CODEC(Delta(8), ZSTD(1)),
    `lowest` Float64 COMMENT 'lowest value; infinity if it is the first or last, which saves space for counters' CODEC(ZSTD(1)),
    `highest` Float64 COMMENT 'highest value; negative infinity if it is the first or last' CODEC(ZSTD(1)),
    `total` Float64 COMMENT 'sum of the values' CODEC(Delta(8), ZSTD(1)),
    `resets` Float64 COMMENT 'sum of the values that precede a lower one: what a counter lost in resets' CODEC(ZSTD(1))
)
ENGINE = ReplacingMergeTree(version)
PARTITION BY toStartOfDay(time)
ORDER BY (metric_key, series_id, time)
TTL toDateTime(time) + INTERVAL 15 DAY
SETTINGS non_replicated_deduplication_window = 10000, ttl_only_drop_parts = 1, index_granularity = 1024, min_compress_block_size = 8192, fsync_after_insert = 1, fsync_part_directory = 1
COMMENT 'Summaries of the samples of each series, per five minutes.';
