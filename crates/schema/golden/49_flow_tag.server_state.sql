CREATE VIEW IF NOT EXISTS flow_tag.server_state
AS SELECT toString(kind) AS kind, key, value, version FROM flow_tag.server_records FINAL WHERE kind NOT IN ('chain', 'deletion')
UNION ALL SELECT 'id', toString(uuid), toString(uptime()), toUInt64(now()) FROM system.tables WHERE database = 'flow_log' AND name = 'l7_flow_log'
UNION ALL SELECT 'ranges', '', '', count() FROM flow_tag.id_ranges
UNION ALL SELECT 'gaps', concat(server, ' ', source, ' ', source_id), toString(count()), toUInt64(min(time)) FROM flow_tag.gaps FINAL WHERE flow_tag.gaps.version % 2 = 0 GROUP BY server, source, source_id;
