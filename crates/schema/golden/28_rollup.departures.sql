CREATE TABLE IF NOT EXISTS rollup.`departures`
(
    `time` DateTime('UTC') COMMENT 'start of the minute' CODEC(T64, LZ4),
    `generation` UInt64 COMMENT 'run of the job that wrote the row; only those in the manifest count' CODEC(ZSTD(1)),
    `source` UInt8 COMMENT 'number of the table whose rows are meant; rows for spans record aliases' CODEC(T64, LZ4),
    `preferred` UInt8 COMMENT 'side that usually counts: 1 the client for edges, 2 the server for services; 0 if the rows are copies' CODEC(T64, LZ4),
    `winner` UInt8 COMMENT 'side that counts instead; the preferred one in rows that only inform the open minutes' CODEC(T64, LZ4),
    `server` UInt64 COMMENT 'the link\'s server_key, made distinct for loopback and TLS handshakes; for spans, the service' CODEC(ZSTD(1)),
    `client` UInt32 COMMENT 'the link\'s client_key, for copies combined with their agent and side; for spans, the service\'s host' CODEC(ZSTD(1)),
    `first_second` UInt8 COMMENT 'first second of the minute that the row applies to' CODEC(T64, LZ4),
    `last_second` UInt8 COMMENT 'last second of the minute that the row applies to' CODEC(T64, LZ4)
)
ENGINE = MergeTree
PARTITION BY toStartOfDay(time)
ORDER BY (source, preferred, time, server)
TTL toDateTime(time) + INTERVAL 30 DAY
SETTINGS non_replicated_deduplication_window = 10000, ttl_only_drop_parts = 1, index_granularity = 8192, fsync_after_insert = 1, fsync_part_directory = 1
COMMENT 'Links and seconds in which a side other than the preferred one counts.';
