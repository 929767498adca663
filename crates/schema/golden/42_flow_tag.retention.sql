CREATE TABLE IF NOT EXISTS flow_tag.retention
(
    `node` UInt16,
    `signal` String,
    `days` UInt32,
    `version` UInt64
)
ENGINE = ReplacingMergeTree(version)
ORDER BY (node, signal)
COMMENT 'Retention settings of each node';
