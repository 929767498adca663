--> SELECT 1 + 1, now(), NULL, 'a' || 'b'
-- Metric 1 + 1 []
-- Time now() [s]
-- Tag NULL []
-- Tag 'a' || 'b' []
-- at most 10000 rows
-- note: dates without an offset are interpreted in time zone Europe/Berlin
SELECT 2 AS c0, toUnixTimestamp(toDateTime(1700000000, 'Europe/Berlin')) AS c1, (NULL) AS c2, concat('a', 'b') AS c3 LIMIT 10000;

--> SELECT lower(pod_1) AS p, sum(rrt > 1000) FROM l7_flow_log WHERE agent_id = 1 AND toHour(time) = 9 GROUP BY p
-- Tag p []
-- Metric sum(rrt > 1000) []
-- at most 10000 rows
-- note: dates without an offset are interpreted in time zone Europe/Berlin
WITH (... peers) AS s0 SELECT lower(transform(((11 * 4294967296) + named(pod_id_1)), tupleElement((SELECT tuple(groupArray(k), groupArray(v)) FROM (SELECT ((kind * 4294967296) + id) AS k, shown AS v FROM flow_tag.ids WHERE (kind = 11) AND v != '')), 1), tupleElement((SELECT tuple(groupArray(k), groupArray(v)) FROM (SELECT ((kind * 4294967296) + id) AS k, shown AS v FROM flow_tag.ids WHERE (kind = 11) AND v != '')), 2), '')) AS c0, sum(toUInt8((response_duration > 1000))) AS c1 FROM flow_log.`l7_flow_log` WHERE ((agent_id = 1) AND (toHour(toDateTime(toUnixTimestamp(time), 'Europe/Berlin')) = 9)) GROUP BY lower(transform(((11 * 4294967296) + named(pod_id_1)), tupleElement((SELECT tuple(groupArray(k), groupArray(v)) FROM (SELECT ((kind * 4294967296) + id) AS k, shown AS v FROM flow_tag.ids WHERE (kind = 11) AND v != '')), 1), tupleElement((SELECT tuple(groupArray(k), groupArray(v)) FROM (SELECT ((kind * 4294967296) + id) AS k, shown AS v FROM flow_tag.ids WHERE (kind = 11) AND v != '')), 2), '')) LIMIT 10000;

--> SELECT upper(endpoint), rank() OVER (ORDER BY count() DESC) FROM l7_flow_log WHERE agent_id = 1 GROUP BY endpoint LIMIT 2 BY 1 LIMIT 5
-- Tag upper(endpoint) []
-- Metric rank() OVER (ORDER BY count() DESC) []
-- at most 5 rows
SELECT upper(t0.c0) AS c500, rank() OVER ( ORDER BY t0.c1 DESC) AS c501 FROM (SELECT n0 AS c0, sum(a0) AS c1 FROM (WITH (SELECT groupArray(tuple(k0, a0)) FROM (SELECT endpoint_id AS k0, count() AS a0 FROM flow_log.`l7_flow_log` WHERE (agent_id = 1) GROUP BY k0)) AS all_groups, (SELECT (groupArray(((kind * 4294967296) + id)), groupArray(shown)) FROM (SELECT kind, id, name AS shown FROM flow_tag.dictionary WHERE (kind, id) IN (SELECT arrayJoin([(42, tupleElement(one_group, 1))]) FROM (SELECT arrayJoin(all_groups) AS one_group)))) AS all_names SELECT tupleElement(one_group, 1) AS k0, tupleElement(one_group, 2) AS a0, transform(((42 * 4294967296) + k0), tupleElement(all_names, 1), tupleElement(all_names, 2), '') AS n0 FROM (SELECT arrayJoin(all_groups) AS one_group)) GROUP BY c0) AS t0 LIMIT 2 BY c500 LIMIT 5;

--> SELECT r.trace_id, e.exit_code FROM l7_flow_log r LEFT JOIN process_event e ON r.pid_1 = e.pid AND e.time > now() - 60 WHERE r.endpoint = '/' AND e.signal = 0
-- Tag trace_id []
-- Tag exit_code []
-- at most 10000 rows
WITH (SELECT groupArray(id) FROM flow_tag.dictionary WHERE ((kind = 42) AND (name = '/'))) AS s0, (... peers) AS s1 SELECT t0.c1 AS c500, t1.c2 AS c501 FROM (SELECT named(pid_1) AS c0, trace_id AS c1, 0 AS c2 FROM flow_log.`l7_flow_log` WHERE (endpoint_id IN arrayDistinct(s0))) AS t0 LEFT JOIN (SELECT pid AS c0, 0 AS c1, exit_code AS c2, signal AS c3 FROM event.`process_event` WHERE (time >= toDateTime(1699999941, 'UTC'))) AS t1 ON (t0.c0 = t1.c0) WHERE (t1.c3 = 0) LIMIT 10000;

--> WITH 9 AS sigkill, killed AS (SELECT * FROM process_event WHERE signal = sigkill) SELECT pid FROM killed UNION ALL SELECT pid FROM file_event LIMIT 1
-- Tag pid []
-- at most 10000 rows
SELECT t0.c500 AS c1000 FROM ((SELECT t0.c58 AS c500 FROM (SELECT 0 AS c0, 0 AS c1, 0 AS c2, 0 AS c3, 0 AS c4, 0 AS c5, 0 AS c6, 0 AS c7, 0 AS c8, 0 AS c9, 0 AS c10, 0 AS c11, 0 AS c12, 0 AS c13, 0 AS c14, 0 AS c15, 0 AS c16, 0 AS c17, 0 AS c18, 0 AS c19, 0 AS c20, 0 AS c21, 0 AS c22, 0 AS c23, 0 AS c24, 0 AS c25, 0 AS c26, 0 AS c27, 0 AS c28, 0 AS c29, 0 AS c30, 0 AS c31, 0 AS c32, 0 AS c33, 0 AS c34, 0 AS c35, 0 AS c36, 0 AS c37, 0 AS c38, 0 AS c39, 0 AS c40, 0 AS c41, 0 AS c42, 0 AS c43, 0 AS c44, 0 AS c45, 0 AS c46, 0 AS c47, 0 AS c48, 0 AS c49, 0 AS c50, 0 AS c51, 0 AS c52, 0 AS c53, 0 AS c54, 0 AS c55, 0 AS c56, 0 AS c57, pid AS c58, 0 AS c59, 0 AS c60, 0 AS c61, 0 AS c62, 0 AS c63, 0 AS c64, 0 AS c65, 0 AS c66, 0 AS c67, 0 AS c68, 0 AS c69, 0 AS c70, 0 AS c71, 0 AS c72, 0 AS c73, 0 AS c74 FROM event.`process_event` WHERE (signal = 9)) AS t0) UNION ALL (SELECT pid AS c0 FROM event.`file_event` LIMIT 1)) AS t0 LIMIT 10000;

--> SELECT pid FROM file_event WHERE pid IN (SELECT pid FROM process_event) AND bytes > (SELECT Max(bytes) / 2 FROM file_event)
-- Tag pid []
-- at most 10000 rows
SELECT pid AS c0 FROM event.`file_event` WHERE ((pid IN (SELECT pid AS c0 FROM event.`process_event`)) AND (bytes > (SELECT (arrayReduce('maxOrNull', tupleElement(sumMappedArrays([toUnixTimestamp(time)], [bytes]), 2)) / 2) AS c0 FROM event.`file_event`))) LIMIT 10000;

--> SELECT toStartOfDay(time) AS t, Avg(bytes) FROM file_event GROUP BY t ORDER BY t WITH FILL STEP INTERVAL 1 DAY
-- Time t [s]
-- Metric Avg(bytes) [bytes/s]
-- at most 10000 rows
-- note: dates without an offset are interpreted in time zone Europe/Berlin
SELECT * REPLACE (toUnixTimestamp(c500) AS c500) FROM (SELECT toDateTime(t0.c0, 'Europe/Berlin') AS c500, t0.c1 AS c501 FROM (SELECT toUnixTimestamp(toDateTime(toDate(toUInt16((intDiv(toUInt16(toDate(time, 'Europe/Berlin')), 1) * 1))), 'Europe/Berlin')) AS c0, (sum(bytes) / greatest((least((toUnixTimestamp(toDateTime(toDate(toUInt16((intDiv(toUInt16(toDate(time, 'Europe/Berlin')), 1) * 1))), 'Europe/Berlin')) + (toUnixTimestamp(addDays(toDateTime(toUnixTimestamp(toDateTime(toDate(toUInt16((intDiv(toUInt16(toDate(time, 'Europe/Berlin')), 1) * 1))), 'Europe/Berlin')), 'Europe/Berlin'), 1)) - toUnixTimestamp(toDateTime(toDate(toUInt16((intDiv(toUInt16(toDate(time, 'Europe/Berlin')), 1) * 1))), 'Europe/Berlin')))), 1699999990) - greatest(toUnixTimestamp(toDateTime(toDate(toUInt16((intDiv(toUInt16(toDate(time, 'Europe/Berlin')), 1) * 1))), 'Europe/Berlin')), 0)), 1)) AS c1 FROM event.`file_event` WHERE (time < '2023-11-14 22:13:10') GROUP BY toUnixTimestamp(toDateTime(toDate(toUInt16((intDiv(toUInt16(toDate(time, 'Europe/Berlin')), 1) * 1))), 'Europe/Berlin'))) AS t0 ORDER BY c500 WITH FILL STEP toIntervalDay(1) LIMIT 10000);

--> EXPLAIN SELECT pid FROM file_event LIMIT 999999999999 FORMAT JSON
-- Tag explain []
-- at most 10000 rows
-- note: FORMAT is ignored, because the client chooses the output format
-- note: the limit was lowered to the maximum of 1000000 rows
EXPLAIN indexes = 1 SELECT pid AS c0 FROM event.`file_event` LIMIT 1000000;

--> EXPLAIN SYNTAX SELECT pid FROM file_event
-- explain
-- SELECT pid AS c0 FROM event.`file_event` LIMIT 10000

--> SHOW language
-- language
-- en

--> SELECT `attribute.file_name`, app_instance FROM perf_event
-- Tag attribute.file_name []
-- Tag app_instance []
-- at most 10000 rows
SELECT k0 AS c0, multiIf((k1 = 255), if((startsWith(toString(k3), '::ffff:') AND isIPv4String(substring(toString(k3), 8))), substring(toString(k3), 8), toString(k3)), (k1 = 254), 'internet', n0) AS c1 FROM (WITH (SELECT groupArray(tuple(k0, k1, k2, k3)) FROM (SELECT file_name AS k0, auto_instance_type AS k1, auto_instance_id AS k2, if((auto_instance_type = 255), ip, toIPv6('::')) AS k3 FROM event.`file_event` LIMIT 10000)) AS all_groups, (SELECT (groupArray(((kind * 4294967296) + id)), groupArray(shown)) FROM (... names where (kind, id) IN (SELECT arrayJoin([(tupleElement(one_group, 2), tupleElement(one_group, 3))]) FROM (SELECT arrayJoin(all_groups) AS one_group)))) AS all_names SELECT tupleElement(one_group, 1) AS k0, tupleElement(one_group, 2) AS k1, tupleElement(one_group, 3) AS k2, tupleElement(one_group, 4) AS k3, transform(((k1 * 4294967296) + k2), tupleElement(all_names, 1), tupleElement(all_names, 2), '') AS n0 FROM (SELECT arrayJoin(all_groups) AS one_group));
