CREATE TABLE IF NOT EXISTS rollup.`progress`
(
    `id` UInt8 COMMENT 'always 0, so that each row replaces the previous one' CODEC(T64, LZ4),
    `version` UInt64 COMMENT 'generation of the run that wrote the row' CODEC(ZSTD(1)),
    `minutes_until` UInt32 COMMENT 'all minutes before this Unix second are computed' CODEC(T64, ZSTD(1)),
    `hours_until` UInt32 COMMENT 'all hours before this Unix second are computed' CODEC(T64, ZSTD(1)),
    `stale_from` UInt32 COMMENT 'start of the first minute that has late rows which are not yet included, or 0' CODEC(T64, ZSTD(1)),
    `stale_until` UInt32 COMMENT 'end of the last such minute, or 0' CODEC(T64, ZSTD(1))
)
ENGINE = ReplacingMergeTree(version)
ORDER BY (id)
SETTINGS non_replicated_deduplication_window = 10000, ttl_only_drop_parts = 1, index_granularity = 8192, fsync_after_insert = 1, fsync_part_directory = 1
COMMENT 'How far the rollups reach. The row with the highest version counts.';
