CREATE TABLE IF NOT EXISTS rollup.`open_minutes`
(
    `source` UInt8 COMMENT 'number of the table whose sides are meant; 0 in the row with what all of them have of spans and peers' CODEC(T64, LZ4),
    `version` UInt64 COMMENT 'generation of the run that wrote the row' CODEC(ZSTD(1)),
    `edge_keys` Array(UInt64) COMMENT 'for edges, a key for both sides of each server or link on which the usual side gives way to another' CODEC(ZSTD(1)),
    `service_keys` Array(UInt64) COMMENT 'the same for services' CODEC(ZSTD(1)),
    `span_kinds` String COMMENT 'as in the manifest' CODEC(ZSTD(1)),
    `stand_ins` String COMMENT 'as in the manifest' CODEC(ZSTD(1)),
    `nameable_links` Array(UInt64) COMMENT 'as in the manifest' CODEC(ZSTD(1))
)
ENGINE = ReplacingMergeTree(version)
ORDER BY (source)
SETTINGS non_replicated_deduplication_window = 10000, ttl_only_drop_parts = 1, index_granularity = 8192, fsync_after_insert = 1, fsync_part_directory = 1
COMMENT 'What counts in the minutes that have not closed. A source\'s row with the highest version counts.';
