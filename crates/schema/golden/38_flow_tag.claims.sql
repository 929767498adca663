CREATE TABLE IF NOT EXISTS flow_tag.claims
(
    `table` LowCardinality(String),
    `partition` UInt32,
    `agent_id` UInt32,
    `batch_seq` UInt64,
    `token` UInt64,
    `time` DateTime('UTC') DEFAULT now()
)
ENGINE = ReplacingMergeTree
ORDER BY (table, partition, agent_id, batch_seq, token)
TTL time + INTERVAL 30 DAY
SETTINGS fsync_after_insert = 1, fsync_part_directory = 1
COMMENT 'Batches that may be in the WALs of two nodes';
