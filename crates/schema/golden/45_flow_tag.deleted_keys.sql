CREATE TABLE IF NOT EXISTS flow_tag.deleted_keys
(
    `deletion` UInt64,
    `key` UInt64,
    `time` DateTime('UTC') DEFAULT now()
)
ENGINE = MergeTree
ORDER BY deletion
TTL time + INTERVAL 7 DAY
COMMENT 'The rows that recent deletions have removed';
