CREATE TABLE IF NOT EXISTS flow_tag.server_records
(
    `kind` LowCardinality(String),
    `key` String,
    `value` String,
    `version` UInt64
)
ENGINE = ReplacingMergeTree(version)
ORDER BY (kind, key)
SETTINGS fsync_after_insert = 1, fsync_part_directory = 1
COMMENT 'Members of the store, and the state of this one';
