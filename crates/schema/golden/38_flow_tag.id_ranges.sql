CREATE TABLE IF NOT EXISTS flow_tag.id_ranges
(
    `node` UInt16,
    `number` UInt32,
    `holder` UInt64,
    `time` DateTime('UTC') DEFAULT now()
)
ENGINE = MergeTree
ORDER BY (node, number)
COMMENT 'ID ranges reserved by each incarnation of a node';
