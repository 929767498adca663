CREATE DICTIONARY IF NOT EXISTS flow_tag.names
(
    `kind` UInt8,
    `id` UInt64,
    `name` String,
    `shown` String
)
PRIMARY KEY kind, id
SOURCE(CLICKHOUSE(HOST '127.0.0.1' DB 'flow_tag' QUERY 'SELECT kind, id, name, shown FROM (WITH (SELECT groupArray((kind, id, name)) FROM flow_tag.dictionary WHERE {condition} SETTINGS optimize_use_projections = 0) AS entries SELECT d.kind AS kind, d.id AS id, if(r.name = \'\', d.key, r.name) AS name, if(r.name = \'\', d.key, r.shown) AS shown, r.attributes AS attributes FROM (SELECT entry.1 AS kind, entry.2 AS id, entry.3 AS key FROM (SELECT arrayJoin(entries) AS entry)) AS d LEFT ANY JOIN (SELECT kind, key, name, attributes, multiIf((kind, name) IN (SELECT kind, name FROM flow_tag.shared_names FINAL WHERE resources > details), concat(name, \' (\', apart, \')\'), (kind, name) IN (SELECT kind, name FROM flow_tag.shared_names FINAL WHERE resources > 1), concat(name, \' (\', detail, \')\'), name) AS shown FROM flow_tag.resources WHERE (kind, key) IN (SELECT kind, key FROM (SELECT entry.1 AS kind, entry.2 AS id, entry.3 AS key FROM (SELECT arrayJoin(entries) AS entry))) ORDER BY version DESC LIMIT 1 BY kind, key) AS r ON r.kind = d.kind AND r.key = d.key) SETTINGS optimize_use_projections = 0'))
LAYOUT(COMPLEX_KEY_DIRECT());
