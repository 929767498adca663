CREATE TABLE IF NOT EXISTS flow_tag.gaps
(
    `server` LowCardinality(String),
    `source` LowCardinality(String),
    `source_id` LowCardinality(String),
    `part` LowCardinality(String),
    `start` UInt32,
    `end` UInt32,
    `writer` UInt64,
    `version` UInt64,
    `time` DateTime('UTC') DEFAULT now()
)
ENGINE = ReplacingMergeTree(version)
ORDER BY (server, source, source_id, part, start, end, writer)
TTL time + INTERVAL 1 DAY DELETE WHERE version % 2 = 1
SETTINGS fsync_after_insert = 1, fsync_part_directory = 1
COMMENT 'Rows that a server of this shard may lack';
