--> SELECT metric, label FROM series WHERE metric = 'up' AND label.Job REGEXP '^api$' AND time > now() - 300
-- Tag metric []
-- Tag label []
-- at most 10000 rows
SELECT metric AS c0, transform(replaceAll(toJSONString(labels), '\\/', '/'), ['{}'], ['']) AS c1 FROM (SELECT * FROM telemetry.`series` WHERE ((metric = 'up') AND match(arrayElement(labels, 'Job'), '^api$') AND (time >= toDateTime(1699920000, 'UTC'))) ORDER BY metric, series_id, time DESC LIMIT 1 BY series_id SETTINGS read_in_order_use_buffering = 0, max_block_size = 4096) WHERE 1 LIMIT 10000;

--> SELECT end_time, value FROM samples WHERE metric = 'up' AND time BETWEEN 1699990000 AND 1699999999 AND value > 0
-- Tag end_time [unix_us]
-- Metric value []
-- at most 10000 rows
SELECT toUnixTimestamp64Micro(time) AS c0, value AS c1 FROM (SELECT * FROM (SELECT *, toDate(time) AS day FROM telemetry.`samples` FINAL WHERE ((reinterpretAsUInt64(value)) != 9218868437227405314) AND ((time >= toDateTime(1699990000, 'UTC')) AND (time < toDateTime64(1700000000, 0, 'UTC'))) AND (metric_key, series_id) IN (SELECT metric_key, series_id FROM telemetry.`series` WHERE ((metric = 'up') AND (time >= toDateTime(1699920000, 'UTC')) AND (time < toDateTime64(1700006400, 0, 'UTC'))))) AS g INNER JOIN (SELECT * EXCEPT (time, metric_key), toDate(time) AS day FROM telemetry.`series` WHERE ((metric = 'up') AND (time >= toDateTime(1699920000, 'UTC')) AND (time < toDateTime64(1700006400, 0, 'UTC'))) ORDER BY time DESC LIMIT 1 BY series_id, day) AS n USING (series_id, day)) WHERE (value > 0) LIMIT 10000;

--> SELECT host, label.job, Avg(value), Max(value), Sum(value), Last(value) FROM samples WHERE metric = 'load' GROUP BY host, label.job
-- Tag host []
-- Tag label.job []
-- Metric Avg(value) []
-- Metric Max(value) []
-- Metric Sum(value) []
-- Metric Last(value) []
-- at most 10000 rows
SELECT n0 AS c0, k1 AS c1, avgOrNullIfMerge(a0) AS c2, max(a1) AS c3, sum(a2) AS c4, argMaxOrNullIfMerge(a3) AS c5 FROM (WITH (SELECT groupArray(tuple(k0, k1, a0, a1, a2, a3)) FROM (SELECT host_id AS k0, arrayElement(labels, 'job') AS k1, avgOrNullIfState(value, 1) AS a0, maxOrNullIf(value, 1) AS a1, sum(value) AS a2, argMaxOrNullIfState(value, time, 1) AS a3 FROM (SELECT * FROM (SELECT *, toDate(time) AS day FROM telemetry.`samples` FINAL WHERE ((reinterpretAsUInt64(value)) != 9218868437227405314) AND 1 AND (metric_key, series_id) IN (SELECT metric_key, series_id FROM telemetry.`series` WHERE (metric = 'load'))) AS g INNER JOIN (SELECT * EXCEPT (time, metric_key), toDate(time) AS day FROM telemetry.`series` WHERE (metric = 'load') ORDER BY time DESC LIMIT 1 BY series_id, day) AS n USING (series_id, day)) WHERE 1 GROUP BY k0, k1)) AS all_groups, (SELECT (groupArray(((kind * 4294967296) + id)), groupArray(shown)) FROM (... names where (kind, id) IN (SELECT arrayJoin([(3, tupleElement(one_group, 1))]) FROM (SELECT arrayJoin(all_groups) AS one_group)))) AS all_names SELECT tupleElement(one_group, 1) AS k0, tupleElement(one_group, 2) AS k1, tupleElement(one_group, 3) AS a0, tupleElement(one_group, 4) AS a1, tupleElement(one_group, 5) AS a2, tupleElement(one_group, 6) AS a3, transform(((3 * 4294967296) + k0), tupleElement(all_names, 1), tupleElement(all_names, 2), '') AS n0 FROM (SELECT arrayJoin(all_groups) AS one_group)) GROUP BY c0, c1 LIMIT 10000;

--> SELECT series_id, end_time, value_bits FROM samples WHERE metric = 'up' AND time > now() - 300 ORDER BY series_id, end_time
-- Tag series_id []
-- Tag end_time [unix_us]
-- Metric value_bits []
-- at most 10000 rows
SELECT series_id AS c0, toUnixTimestamp64Micro(time) AS c1, (reinterpretAsUInt64(value)) AS c2 FROM (SELECT * FROM (SELECT *, toDate(time) AS day FROM telemetry.`samples` WHERE (time >= toDateTime(1699999701, 'UTC')) AND (metric_key, series_id) IN (SELECT metric_key, series_id FROM telemetry.`series` WHERE ((metric = 'up') AND (time >= toDateTime(1699920000, 'UTC'))))) AS g) WHERE 1 ORDER BY c0, c1 LIMIT 10000;

--> SELECT label.job, value_bits FROM samples WHERE metric = 'up'
-- Tag label.job []
-- Metric value_bits []
-- at most 10000 rows
SELECT arrayElement(labels, 'job') AS c0, (reinterpretAsUInt64(value)) AS c1 FROM (SELECT * FROM (SELECT *, toDate(time) AS day FROM telemetry.`samples` WHERE 1 AND (metric_key, series_id) IN (SELECT metric_key, series_id FROM telemetry.`series` WHERE (metric = 'up'))) AS g INNER JOIN (SELECT * EXCEPT (time, metric_key), toDate(time) AS day FROM telemetry.`series` WHERE (metric = 'up') ORDER BY time DESC LIMIT 1 BY series_id, day) AS n USING (series_id, day)) WHERE 1 LIMIT 10000;

--> SELECT body FROM logs WHERE level = 'error' AND body LIKE '%refused%' AND attribute.userId = '7' AND label.app = 'web'
-- Tag body []
-- at most 10000 rows
SELECT body AS c0 FROM telemetry.`logs` WHERE ((level = 5) AND (like(body, '%refused%') AND indexHint(like(lower(body), '%refused%'))) AND (arrayElement(attributes, 'userId') = '7') AND (arrayElement(labels, 'app') = 'web')) LIMIT 10000;

--> SELECT Count(row) FROM l7_flow_log WHERE signal_source = 'otel'
-- Metric Count(row) []
-- at most 10000 rows
SELECT count() AS c0 FROM flow_log.`l7_flow_log` WHERE (signal_source = 4) LIMIT 10000;

--> SELECT app_service, Sum(request) FROM l7_flow_log WHERE app_service = 'cart' GROUP BY app_service
-- Tag app_service []
-- Metric Sum(request) [requests]
-- at most 10000 rows
WITH (SELECT groupArray(id) FROM flow_tag.dictionary WHERE ((kind = 21) AND (name = 'cart'))) AS s0 SELECT n0 AS c0, sum(a0) AS c1 FROM (WITH (SELECT groupArray(tuple(k0, a0)) FROM (SELECT app_service_id AS k0, sum(((l7_type IN (0, 2)) * (1 + toUInt64(sampled_out)))) AS a0 FROM flow_log.`l7_flow_log` WHERE (app_service_id IN arrayDistinct(s0)) GROUP BY k0)) AS all_groups, (SELECT (groupArray(((kind * 4294967296) + id)), groupArray(shown)) FROM (SELECT kind, id, name AS shown FROM flow_tag.dictionary WHERE (kind, id) IN (SELECT arrayJoin([(21, tupleElement(one_group, 1))]) FROM (SELECT arrayJoin(all_groups) AS one_group)))) AS all_names SELECT tupleElement(one_group, 1) AS k0, tupleElement(one_group, 2) AS a0, transform(((21 * 4294967296) + k0), tupleElement(all_names, 1), tupleElement(all_names, 2), '') AS n0 FROM (SELECT arrayJoin(all_groups) AS one_group)) GROUP BY c0 LIMIT 10000;
