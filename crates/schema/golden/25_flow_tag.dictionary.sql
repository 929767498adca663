CREATE TABLE IF NOT EXISTS flow_tag.`dictionary`
(
    `kind` UInt8 COMMENT 'tag kind' CODEC(T64, LZ4),
    `id` UInt64 COMMENT 'ID within the kind' CODEC(T64, ZSTD(1)),
    `name` String COMMENT 'tag value' CODEC(ZSTD(1)),
    `term` UInt32 COMMENT 'last ten-day epoch (counted from 1970) in which the ID was used; 0 means it never expires' CODEC(T64, ZSTD(1)),
    INDEX by_term (kind, term) TYPE minmax GRANULARITY 1,
    PROJECTION by_name (SELECT kind, name, id ORDER BY kind, name)
)
ENGINE = ReplacingMergeTree
ORDER BY (kind, id)
SETTINGS non_replicated_deduplication_window = 10000, ttl_only_drop_parts = 1, index_granularity = 256, min_compress_block_size = 4096, deduplicate_merge_projection_mode = 'rebuild', fsync_after_insert = 1, fsync_part_directory = 1
COMMENT 'Tag values: one row per ID.';
