CREATE TABLE IF NOT EXISTS rollup.`manifest`
(
    `time` DateTime('UTC') COMMENT 'start of the window' CODEC(T64, LZ4),
    `width` UInt32 COMMENT 'length of the window in seconds' CODEC(T64, ZSTD(1)),
    `generation` UInt64 COMMENT 'run of the job that computed the window; the highest one counts' CODEC(ZSTD(1)),
    `inputs` Array(UInt64) COMMENT 'for a minute, the rows of each input table in all regions; otherwise, each rollup\'s sources (bits)' CODEC(ZSTD(1)),
    `digest` UInt64 COMMENT 'for a minute, a hash of its departures; otherwise, the sum of its sources\' generations' CODEC(ZSTD(1)),
    `missing_regions` UInt8 COMMENT 'number of regions that did not respond' CODEC(T64, LZ4),
    `span_kinds` String COMMENT 'for a minute, how its spans must be compared with agents\' rows; empty if they were not examined' CODEC(ZSTD(1)),
    `stand_ins` String COMMENT 'for a minute, the roles, servers, hosts and ports of the spans that may count' CODEC(ZSTD(1)),
    `nameable_links` Array(UInt64) COMMENT 'for a minute, the numbers of links whose client and whose server only its own rows name' CODEC(ZSTD(1))
)
ENGINE = MergeTree
PARTITION BY toStartOfInterval(time, INTERVAL 7 DAY)
ORDER BY (width, time)
TTL toDateTime(time) + INTERVAL 365 DAY
SETTINGS non_replicated_deduplication_window = 10000, ttl_only_drop_parts = 1, index_granularity = 8192, fsync_after_insert = 1, fsync_part_directory = 1
COMMENT 'The generations of each window that are complete, and their inputs.';
