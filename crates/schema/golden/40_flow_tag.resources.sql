CREATE TABLE IF NOT EXISTS flow_tag.resources
(
    `kind` UInt8,
    `key` String,
    `name` String,
    `apart` String,
    `detail` String,
    `attributes` Map(LowCardinality(String), String),
    `source` LowCardinality(String),
    `parents` Map(UInt8, String),
    `places` Array(String),
    `since` DateTime('UTC'),
    `until` DateTime('UTC'),
    `version` UInt64,
    INDEX version `version` TYPE minmax GRANULARITY 1,
    PROJECTION by_name (SELECT kind, name, key ORDER BY kind, name),
    PROJECTION by_version (SELECT kind, version, key, name, apart, detail, attributes ORDER BY kind, version),
    PROJECTION attribute_names (SELECT kind, mapKeys(mapSort(attributes)) GROUP BY kind, mapKeys(mapSort(attributes)))
)
ENGINE = ReplacingMergeTree(version)
ORDER BY (kind, key)
SETTINGS index_granularity = 256, min_compress_block_size = 4096, deduplicate_merge_projection_mode = 'rebuild', fsync_after_insert = 1, fsync_part_directory = 1
COMMENT 'Current name and attributes of hosts, containers and other resources';
