CREATE TABLE IF NOT EXISTS flow_tag.id_ranges
(
    `node` UInt16,
    `number` UInt32,
    `holder` UInt64,
    `time` DateTime('UTC') DEFAULT now()
)
ENGINE = MergeTree
ORDER BY (node, number)
SETTINGS fsync_after_insert = 1, fsync_part_directory = 1
COMMENT 'ID ranges reserved by each incarnation of a node';
