CREATE TABLE IF NOT EXISTS flow_tag.shared_names
(
    `kind` UInt8,
    `name` String,
    `resources` UInt64,
    `details` UInt64
)
ENGINE = ReplacingMergeTree
ORDER BY (kind, name)
COMMENT 'Names shared by several hosts, containers or other resources';
