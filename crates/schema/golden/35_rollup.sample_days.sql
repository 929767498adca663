CREATE TABLE IF NOT EXISTS rollup.`sample_days`
(
    `time` DateTime('UTC') COMMENT 'start of the day (UTC)' CODEC(T64, LZ4),
    `source_rows` UInt64 COMMENT 'rows that the day had in samples when its summaries were verified; 0 if they do not match' CODEC(T64, ZSTD(1)),
    `digest` UInt64 COMMENT 'hash of the state that the partitions of the samples and summaries had then' CODEC(T64, ZSTD(1))
)
ENGINE = ReplacingMergeTree
PARTITION BY toStartOfDay(time)
ORDER BY (time)
TTL toDateTime(time) + INTERVAL 15 DAY
SETTINGS non_replicated_deduplication_window = 10000, ttl_only_drop_parts = 1, index_granularity = 8192, fsync_after_insert = 1, fsync_part_directory = 1
COMMENT 'The days whose samples are summarized.';
