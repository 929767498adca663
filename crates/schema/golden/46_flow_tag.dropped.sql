CREATE TABLE IF NOT EXISTS flow_tag.dropped
(
    `table_number` UInt32,
    `version` UInt32
)
ENGINE = ReplacingMergeTree(version)
ORDER BY table_number
COMMENT 'Until when each table has lost rows to a full disk';
