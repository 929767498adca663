--> SHOW DATABASES
-- name
-- flow_log
-- flow_metrics
-- profile
-- event
-- host
-- telemetry
-- flow_metrics

--> SHOW TABLES
-- name | database | datasources | description
-- l4_flow_log | flow_log | l4_flow_log | Flows: one row per flow per minute, and one when it closes
-- l7_flow_log | flow_log | l7_flow_log | Request log: one row per observation of a request and its response
-- requests | flow_log | requests | Requests: one row per request, from the observation that counts
-- network | flow_metrics | network.1s,network.1m,network.1h | Network metrics by service
-- network_map | flow_metrics | network_map.1s,network_map.1m,network_map.1h | Network metrics by client and service
-- application | flow_metrics | application.1s,application.1m,application.1h | Request metrics by service
-- application_map | flow_metrics | application_map.1s,application_map.1m,application_map.1h | Request metrics by client and service
-- in_process | profile | in_process | Profiles: time that a process spent in each call stack, reported every few seconds
-- file_event | event | file_event | File events: one row per slow read, write or sync
-- process_event | event | process_event | Process events: one row per start, exec, fatal signal, out-of-memory event and exit
-- device | host | device | Disk and network interface activity, reported every ten seconds
-- series | telemetry | series | Series of third-party metrics, with their labels and tags
-- samples | telemetry | samples | Samples of third-party metrics
-- exemplars | telemetry | exemplars | Exemplars of third-party metrics
-- logs | telemetry | logs | Log records and errors from applications
-- spans | telemetry | spans | Spans from applications, as they were sent
-- span_metrics | flow_metrics | span_metrics.1s,span_metrics.1m | Spans by service, name, kind and status

--> SHOW TAG pod VALUES FROM application
-- Tag value []
-- Tag display_name []
-- at most 10000 rows
SELECT min(id) AS c0, name AS c1 FROM (SELECT d.kind AS kind, d.id AS id, if(r.name = '', d.key, r.name) AS name, if(r.name = '', d.key, r.shown) AS shown, r.attributes AS attributes FROM (SELECT kind, id, name AS key FROM flow_tag.dictionary WHERE (kind = 11) AND (kind NOT IN (11, 14) OR term = 0 OR term >= 1963)) AS d LEFT ANY JOIN (SELECT kind, key, name, attributes, multiIf((kind, name) IN (SELECT kind, name FROM flow_tag.shared_names FINAL WHERE resources > details), concat(name, ' (', apart, ')'), (kind, name) IN (SELECT kind, name FROM flow_tag.shared_names FINAL WHERE resources > 1), concat(name, ' (', detail, ')'), name) AS shown FROM (SELECT kind, key, version, name, apart, detail, attributes FROM flow_tag.resources WHERE (kind, key) IN (SELECT kind, key FROM (SELECT kind, id, name AS key FROM flow_tag.dictionary WHERE (kind = 11) AND (kind NOT IN (11, 14) OR term = 0 OR term >= 1963)) WHERE sipHash64(key) + kind NOT IN (SELECT sipHash64(key) + kind FROM flow_tag.resources WHERE (kind = 11) AND version >= 1696032000000)) UNION ALL SELECT kind, key, version, name, apart, detail, attributes FROM flow_tag.resources WHERE (kind = 11) AND version >= 1696032000000) ORDER BY version DESC LIMIT 1 BY kind, key) AS r ON r.kind = d.kind AND r.key = d.key) WHERE (kind = 11) GROUP BY c1 ORDER BY c1 LIMIT 10000;

--> SHOW TAG host VALUES FROM network WHERE host LIKE '*xx' LIMIT 5, 10
-- Tag value []
-- Tag display_name []
-- at most 10 rows
SELECT min(id) AS c0, name AS c1 FROM flow_tag.ids WHERE ((kind = 3) AND like(name, '%xx')) GROUP BY c1 ORDER BY c1 LIMIT 10 OFFSET 5;

--> SHOW TAG auto_service VALUES FROM application_map LIMIT 100
-- Tag value []
-- Tag display_name []
-- at most 100 rows
-- reads rollup.application.1d by edge from 2023-10-15 00:00:00 until 2023-11-14 00:00:00
-- reads rollup.application.1h by edge from 2023-11-14 00:00:00 until 2023-11-14 22:00:00
-- reads rollup.application.1m by edge until 2023-10-15 00:00:00
-- reads rollup.application.1m by edge from 2023-11-14 22:00:00 until 2023-11-14 22:13:00
-- reads flow_metrics.application_map.1s from 2023-11-14 22:13:00
-- reads rollup.application.1d by service from 2023-10-15 00:00:00 until 2023-11-14 00:00:00
-- reads rollup.application.1h by service from 2023-11-14 00:00:00 until 2023-11-14 22:00:00
-- reads rollup.application.1m by service until 2023-10-15 00:00:00
-- reads rollup.application.1m by service from 2023-11-14 22:00:00 until 2023-11-14 22:13:00
-- reads flow_metrics.application_map.1s from 2023-11-14 22:13:00
WITH (... peers) AS s0, (... peers) AS s1 SELECT min(k1) AS c0, multiIf((k0 = 255), if((startsWith(toString(k2), '::ffff:') AND isIPv4String(substring(toString(k2), 8))), substring(toString(k2), 8), toString(k2)), (k0 = 254), 'internet', n0) AS c1 FROM (WITH (SELECT groupArray(tuple(k0, k1, k2)) FROM (SELECT DISTINCT i1 AS k0, i2 AS k1, if((i1 = 255), i3, toIPv6('::')) AS k2 FROM (SELECT toStartOfMinute(time) AS i0, auto_service_type_0 AS i1, auto_service_id_0 AS i2, ip_0 AS i3 FROM rollup.`application.1d` WHERE ((level = 2) AND (time >= toDateTime(1697328000, 'UTC') AND time < '2023-11-14 00:00:00') AND (auto_service_type_0 != 0) AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 86400 AND time >= toDateTime(1697328000, 'UTC') AND time < '2023-11-14 00:00:00' GROUP BY time)) UNION ALL SELECT toStartOfMinute(time) AS i0, auto_service_type_0 AS i1, auto_service_id_0 AS i2, ip_0 AS i3 FROM rollup.`application.1h` WHERE ((level = 2) AND (time >= toDateTime(1699920000, 'UTC') AND time < '2023-11-14 22:00:00') AND (auto_service_type_0 != 0) AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 3600 AND time >= toDateTime(1699920000, 'UTC') AND time < '2023-11-14 22:00:00' GROUP BY time)) UNION ALL SELECT toStartOfMinute(time) AS i0, auto_service_type_0 AS i1, auto_service_id_0 AS i2, ip_0 AS i3 FROM rollup.`application.1m` WHERE ((level = 2) AND ((time >= toDateTime(0, 'UTC') AND time < '2023-10-15 00:00:00') OR (time >= toDateTime(1699999200, 'UTC') AND time < '2023-11-14 22:13:00')) AND (auto_service_type_0 != 0) AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 60 AND time >= toDateTime(0, 'UTC') AND time < '2023-11-14 22:13:00' GROUP BY time)) UNION ALL SELECT toStartOfMinute(time) AS i0, named(auto_service_type_0) AS i1, named(auto_service_id_0) AS i2, ip_0 AS i3 FROM (SELECT time, observation_point, server_key, client_key, ip_0, auto_service_type_0, auto_service_id_0 FROM flow_metrics.`application_map.1s` WHERE (((auto_service_type_0 != 0) OR (auto_service_type_0 >= 254)) AND time >= toDateTime(1699999980, 'UTC') AND (named(auto_service_type_0) != 0)) AND (observation_point < 6 AND (sidecar_hop != 2 AND (sidecar_hop != 4 OR pod_cluster_id_1 = 0)) AND (if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) = 1) != (server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4 + client_key * 0x9e3779b97f4a7c15 + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) IN (... open links))) UNION ALL SELECT time, observation_point, server_key, client_key, ip_0, auto_service_type_0, auto_service_id_0 FROM (SELECT own0 AS time, own1 AS observation_point, own2 AS server_key, own3 AS client_key, if(call != 0, caller.2, own4) AS ip_0, if(call != 0, caller.3, own5) AS auto_service_type_0, if(call != 0, caller.4, own6) AS auto_service_id_0 FROM (SELECT toDateTime(intDiv(toUnixTimestamp(time), 1) * 1, 'UTC') AS own0, observation_point AS own1, server_key AS own2, client_key AS own3, ip_0 AS own4, auto_service_type_0 AS own5, auto_service_id_0 AS own6, if(observation_point = 7 AND auto_service_type_0 != 21 AND parent_span_id != '', cityHash64(trace_id, parent_span_id), 0) AS parent, response_status = 0 AS is_normal, (1 AND (span_role = 2 OR NOT ((auto_service_type_1, auto_service_id_1, toInt64(intDiv(toUnixTimestamp(time), 60))) IN (... observed services)) AND NOT (if(observation_point = 6, host_id_0, if(auto_service_type_1 = 21 AND server_port != 0, host_id_1, 0)) != 0 AND (if(observation_point = 7, cityHash64(1, host_id_1, toUInt32(0), toInt32(server_port)), cityHash64(0, host_id_0, toUInt32(if(auto_service_type_0 = 21, 0, auto_service_id_0)), toInt32(if(server_port = 0, -l7_protocol, server_port)))), toInt64(intDiv(toUnixTimestamp(time), 60)), 0) IN (... observed ports)) AND NOT (cityHash64(auto_service_type_1, auto_service_id_1, host_id_1, server_port), toInt64(intDiv(toUnixTimestamp(time), 60)), 0) IN (... observed requests))) AS stands_in FROM (SELECT start_time, time, flow_id, observation_point, client_port, server_port, l7_protocol, response_status, span_role, request_resource, trace_id, span_id, parent_span_id, server_key, client_key, relay_server_key, ip_0, host_id_0, auto_service_type_0, auto_service_id_0, host_id_1, auto_service_type_1, auto_service_id_1 FROM flow_log.`l7_flow_log` WHERE time >= toDateTime(1699999980, 'UTC') AND 1 AND 1 AND observation_point >= 6 AND (flow_id, agent_id, batch_seq) NOT IN (... resent) AND request_class = 0 UNION ALL SELECT toDateTime64(start_time, 6, 'UTC') AS sent0, toDateTime64(time, 6, 'UTC') AS sent1, span_key AS sent2, observation_point AS sent3, client_port AS sent4, server_port AS sent5, l7_protocol AS sent6, response_status AS sent7, span_role AS sent8, request_resource AS sent9, trace_id AS sent10, span_id AS sent11, parent_span_id AS sent12, 0 AS sent13, 0 AS sent14, 0 AS sent15, ip AS sent16, host_id AS sent17, auto_service_type AS sent18, auto_service_id AS sent19, peer_host_id AS sent20, peer_service_type AS sent21, peer_service_id AS sent22 FROM telemetry.`spans` WHERE 0)) AS reported LEFT ANY JOIN (SELECT cityHash64(trace_id, span_id) AS call, argMax(tuple(observation_point = 6 AND response_status = 3, ip, auto_service_type, auto_service_id), observation_point) AS caller FROM telemetry.`spans` WHERE time >= toDateTime(1699999920, 'UTC') AND cityHash64(trace_id, span_id) IN (SELECT if(observation_point = 7 AND auto_service_type_0 != 21 AND parent_span_id != '', cityHash64(trace_id, parent_span_id), 0) FROM flow_log.`l7_flow_log` WHERE time >= toDateTime(1699999980, 'UTC') AND 1 AND 1 AND observation_point = 7) GROUP BY call) AS callers ON parent = call WHERE stands_in) WHERE (((auto_service_type_0 != 0) OR (auto_service_type_0 >= 254)) AND time >= toDateTime(1699999980, 'UTC') AND (named(auto_service_type_0) != 0)))) UNION DISTINCT SELECT DISTINCT i1 AS k0, i2 AS k1, if((i1 = 255), i3, toIPv6('::')) AS k2 FROM (SELECT toStartOfMinute(time) AS i0, auto_service_type_1 AS i1, auto_service_id_1 AS i2, ip_1 AS i3 FROM rollup.`application.1d` WHERE ((level = 1) AND (time >= toDateTime(1697328000, 'UTC') AND time < '2023-11-14 00:00:00') AND (auto_service_type_1 != 0) AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 86400 AND time >= toDateTime(1697328000, 'UTC') AND time < '2023-11-14 00:00:00' GROUP BY time)) UNION ALL SELECT toStartOfMinute(time) AS i0, auto_service_type_1 AS i1, auto_service_id_1 AS i2, ip_1 AS i3 FROM rollup.`application.1h` WHERE ((level = 1) AND (time >= toDateTime(1699920000, 'UTC') AND time < '2023-11-14 22:00:00') AND (auto_service_type_1 != 0) AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 3600 AND time >= toDateTime(1699920000, 'UTC') AND time < '2023-11-14 22:00:00' GROUP BY time)) UNION ALL SELECT toStartOfMinute(time) AS i0, auto_service_type_1 AS i1, auto_service_id_1 AS i2, ip_1 AS i3 FROM rollup.`application.1m` WHERE ((level = 1) AND ((time >= toDateTime(0, 'UTC') AND time < '2023-10-15 00:00:00') OR (time >= toDateTime(1699999200, 'UTC') AND time < '2023-11-14 22:13:00')) AND (auto_service_type_1 != 0) AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 60 AND time >= toDateTime(0, 'UTC') AND time < '2023-11-14 22:13:00' GROUP BY time)) UNION ALL SELECT toStartOfMinute(time) AS i0, named(auto_service_type_1) AS i1, named(auto_service_id_1) AS i2, ip_1 AS i3 FROM (SELECT time, agent_id, observation_point, l7_protocol, server_port, sidecar_hop, span_role, server_key, client_key, relay_server_key, relay_client_key, host_id_0, auto_service_type_0, auto_service_id_0, ip_1, host_id_1, pod_cluster_id_1, auto_service_type_1, auto_service_id_1 FROM flow_metrics.`application_map.1s` WHERE observation_point < 6 OR NOT (time >= toDateTime(1699999980, 'UTC')) UNION ALL SELECT toDateTime(intDiv(toUnixTimestamp(time), 1) * 1, 'UTC'), agent_id, observation_point, l7_protocol, server_port, sidecar_hop, span_role, server_key, client_key, relay_server_key, relay_client_key, host_id_0, auto_service_type_0, auto_service_id_0, ip_1, host_id_1, pod_cluster_id_1, auto_service_type_1, auto_service_id_1 FROM flow_log.`l7_flow_log` WHERE (time >= toDateTime(1699999980, 'UTC')) AND (flow_id, agent_id, batch_seq) NOT IN (... resent) AND NOT observation_point < 6 AND request_class = 0) WHERE (((auto_service_type_1 != 0) OR (auto_service_type_1 >= 254)) AND time >= toDateTime(1699999980, 'UTC') AND (named(auto_service_type_1) != 0)) AND ((observation_point < 6 AND (sidecar_hop < 3 OR pod_cluster_id_1 = 0) AND (if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) = 2) != (server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4 + client_key * 0x9e3779b97f4a7c15 + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) IN (... open links))) OR time >= toDateTime(1699999980, 'UTC') AND span_role != 3 AND observation_point >= 6 AND (1 AND (span_role = 2 OR NOT ((auto_service_type_1, auto_service_id_1, toInt64(intDiv(toUnixTimestamp(time), 60))) IN (... observed services)) AND NOT (if(observation_point = 6, host_id_0, if(auto_service_type_1 = 21 AND server_port != 0, host_id_1, 0)) != 0 AND (if(observation_point = 7, cityHash64(1, host_id_1, toUInt32(0), toInt32(server_port)), cityHash64(0, host_id_0, toUInt32(if(auto_service_type_0 = 21, 0, auto_service_id_0)), toInt32(if(server_port = 0, -l7_protocol, server_port)))), toInt64(intDiv(toUnixTimestamp(time), 60)), 0) IN (... observed ports)) AND NOT (cityHash64(auto_service_type_1, auto_service_id_1, host_id_1, server_port), toInt64(intDiv(toUnixTimestamp(time), 60)), 0) IN (... observed requests))))))) AS all_groups, (SELECT (groupArray(((kind * 4294967296) + id)), groupArray(shown)) FROM (... names where (kind, id) IN (SELECT arrayJoin([(tupleElement(one_group, 1), tupleElement(one_group, 2))]) FROM (SELECT arrayJoin(all_groups) AS one_group)))) AS all_names SELECT tupleElement(one_group, 1) AS k0, tupleElement(one_group, 2) AS k1, tupleElement(one_group, 3) AS k2, transform(((k0 * 4294967296) + k1), tupleElement(all_names, 1), tupleElement(all_names, 2), '') AS n0 FROM (SELECT arrayJoin(all_groups) AS one_group)) GROUP BY c1 ORDER BY c1 LIMIT 100;

--> SHOW TAG chost VALUES FROM network WHERE subnet_id != 1 AND subnet != 'xx'
-- Tag value []
-- Tag display_name []
-- at most 10000 rows
-- reads rollup.network.1d by instance from 2023-10-15 00:00:00 until 2023-11-14 00:00:00
-- reads rollup.network.1h by instance from 2023-11-14 00:00:00 until 2023-11-14 22:00:00
-- reads rollup.network.1m by instance until 2023-10-15 00:00:00
-- reads rollup.network.1m by instance from 2023-11-14 22:00:00 until 2023-11-14 22:13:00
-- reads flow_metrics.network_map.1s from 2023-11-14 22:13:00
WITH (SELECT groupArray(id) FROM flow_tag.dictionary WHERE ((kind = 6) AND (kind, name) IN (... names where (kind = 6) AND (name = 'xx')))) AS s0, (... peers) AS s1 SELECT min(k0) AS c0, n0 AS c1 FROM (WITH (SELECT groupArray(tuple(k0)) FROM (SELECT DISTINCT i1 AS k0 FROM (SELECT toStartOfMinute(time) AS i0, chost_id_1 AS i1 FROM rollup.`network.1d` WHERE ((level = 4) AND (time >= toDateTime(1697328000, 'UTC') AND time < '2023-11-14 00:00:00') AND NOT (subnet_id_1 = 1) AND NOT (subnet_id_1 IN arrayDistinct(s0)) AND (chost_id_1 != 0) AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 86400 AND time >= toDateTime(1697328000, 'UTC') AND time < '2023-11-14 00:00:00' GROUP BY time)) UNION ALL SELECT toStartOfMinute(time) AS i0, chost_id_1 AS i1 FROM rollup.`network.1h` WHERE ((level = 4) AND (time >= toDateTime(1699920000, 'UTC') AND time < '2023-11-14 22:00:00') AND NOT (subnet_id_1 = 1) AND NOT (subnet_id_1 IN arrayDistinct(s0)) AND (chost_id_1 != 0) AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 3600 AND time >= toDateTime(1699920000, 'UTC') AND time < '2023-11-14 22:00:00' GROUP BY time)) UNION ALL SELECT toStartOfMinute(time) AS i0, chost_id_1 AS i1 FROM rollup.`network.1m` WHERE ((level = 4) AND ((time >= toDateTime(0, 'UTC') AND time < '2023-10-15 00:00:00') OR (time >= toDateTime(1699999200, 'UTC') AND time < '2023-11-14 22:13:00')) AND NOT (subnet_id_1 = 1) AND NOT (subnet_id_1 IN arrayDistinct(s0)) AND (chost_id_1 != 0) AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 60 AND time >= toDateTime(0, 'UTC') AND time < '2023-11-14 22:13:00' GROUP BY time)) UNION ALL SELECT toStartOfMinute(time) AS i0, named(chost_id_1) AS i1 FROM flow_metrics.`network_map.1s` WHERE ((time >= toDateTime(1699999980, 'UTC') AND NOT (named(subnet_id_1) = 1) AND NOT (named(subnet_id_1) IN arrayDistinct(s0)) AND (named(chost_id_1) != 0)) AND (observation_point < 6 AND 1 AND (multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2) = 2) != (server_key + (client_key = 0) * 8 * agent_id + client_key * 0x9e3779b97f4a7c15 + multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2) IN (... open links))))))) AS all_groups, (SELECT (groupArray(((kind * 4294967296) + id)), groupArray(shown)) FROM (... names where (kind, id) IN (SELECT arrayJoin([(4, tupleElement(one_group, 1))]) FROM (SELECT arrayJoin(all_groups) AS one_group)))) AS all_names SELECT tupleElement(one_group, 1) AS k0, transform(((4 * 4294967296) + k0), tupleElement(all_names, 1), tupleElement(all_names, 2), '') AS n0 FROM (SELECT arrayJoin(all_groups) AS one_group)) GROUP BY c1 ORDER BY c1 LIMIT 10000;

--> SHOW TAG tap_side VALUES FROM l7_flow_log
-- value | display_name | description
-- 0 | rest | neither client nor server is known to be on this host
-- 1 | c | client's network interface
-- 2 | s | server's network interface
-- 3 | c-p | client process
-- 4 | s-p | server process
-- 5 | local | client and server are both on this host (loopback)
-- 6 | c-app | client or producer span reported by an application
-- 7 | s-app | server or consumer span reported by an application
-- 8 | app | internal span reported by an application

--> SHOW METRICS FUNCTIONS
-- name | arguments | description
-- Sum | metric | total
-- Avg | metric | per-second rate for counters; weighted mean for latencies and ratios
-- AAvg | metric | arithmetic mean of the samples
-- Max | metric | largest sample; for latencies, the true maximum
-- Min | metric | smallest sample
-- Stddev | metric | standard deviation of the samples
-- Spread | metric | maximum minus minimum
-- Rspread | metric | maximum divided by minimum
-- Percentile | metric, level | quantile of the samples, with level from 0 to 1
-- Median | metric | Percentile(metric, 0.5)
-- Apdex | latency, threshold | Apdex score: share of satisfied requests, from 0 to 1
-- CountUpTo | latency, limit | number of responses up to the limit
-- Last | metric | latest sample
-- Histogram | metric, bins | array of (lower, upper, height) of the samples
-- PerSecond | value | value per second
-- Percentage | value, value | first value as a percentage of the second
-- Count | row | number of rows
-- Uniq | tag, ... | approximate number of distinct values
-- UniqExact | tag, ... | exact number of distinct values
-- TopK | tag, ..., number | most frequent values, comma-separated
-- Any | tag, ... | an arbitrary value

--> SHOW TAG ip VALUES FROM l7_flow_log WHERE response_duration > 1980
-- Tag value []
-- Tag display_name []
-- at most 10000 rows
SELECT min(if((startsWith(toString(k0), '::ffff:') AND isIPv4String(substring(toString(k0), 8))), substring(toString(k0), 8), toString(k0))) AS c0, toString(if((startsWith(toString(k0), '::ffff:') AND isIPv4String(substring(toString(k0), 8))), substring(toString(k0), 8), toString(k0))) AS c1 FROM (SELECT DISTINCT ip_0 AS k0 FROM flow_log.`l7_flow_log` WHERE ((response_duration > 1980) AND (ip_0 != toIPv6('::'))) UNION DISTINCT SELECT DISTINCT ip_1 AS k0 FROM flow_log.`l7_flow_log` WHERE ((response_duration > 1980) AND (ip_1 != toIPv6('::')))) GROUP BY c1 ORDER BY c1 LIMIT 10000;

--> SHOW TAG process VALUES FROM application WHERE auto_service = 'nginx'
-- Tag value []
-- Tag display_name []
-- at most 10000 rows
-- reads rollup.application.1d by instance from 2023-10-15 00:00:00 until 2023-11-14 00:00:00
-- reads rollup.application.1h by instance from 2023-11-14 00:00:00 until 2023-11-14 22:00:00
-- reads rollup.application.1m by instance until 2023-10-15 00:00:00
-- reads rollup.application.1m by instance from 2023-11-14 22:00:00 until 2023-11-14 22:13:00
-- reads flow_metrics.application_map.1s from 2023-11-14 22:13:00
WITH (SELECT groupArray((kind, id)) FROM flow_tag.dictionary WHERE (((kind < 40) AND (kind != 14) AND (kind != 11)) AND (kind, name) IN (... names where ((kind < 40) AND (kind != 14) AND (kind != 11)) AND (name = 'nginx')))) AS s0, (... peers) AS s1 SELECT min(k0) AS c0, n0 AS c1 FROM (WITH (SELECT groupArray(tuple(k0)) FROM (SELECT DISTINCT i1 AS k0 FROM (SELECT toStartOfMinute(time) AS i0, process_id_1 AS i1 FROM rollup.`application.1d` WHERE ((level = 4) AND (time >= toDateTime(1697328000, 'UTC') AND time < '2023-11-14 00:00:00') AND ((auto_service_type_1, auto_service_id_1) IN arrayDistinct(s0)) AND (process_id_1 != 0) AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 86400 AND time >= toDateTime(1697328000, 'UTC') AND time < '2023-11-14 00:00:00' GROUP BY time)) UNION ALL SELECT toStartOfMinute(time) AS i0, process_id_1 AS i1 FROM rollup.`application.1h` WHERE ((level = 4) AND (time >= toDateTime(1699920000, 'UTC') AND time < '2023-11-14 22:00:00') AND ((auto_service_type_1, auto_service_id_1) IN arrayDistinct(s0)) AND (process_id_1 != 0) AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 3600 AND time >= toDateTime(1699920000, 'UTC') AND time < '2023-11-14 22:00:00' GROUP BY time)) UNION ALL SELECT toStartOfMinute(time) AS i0, process_id_1 AS i1 FROM rollup.`application.1m` WHERE ((level = 4) AND ((time >= toDateTime(0, 'UTC') AND time < '2023-10-15 00:00:00') OR (time >= toDateTime(1699999200, 'UTC') AND time < '2023-11-14 22:13:00')) AND ((auto_service_type_1, auto_service_id_1) IN arrayDistinct(s0)) AND (process_id_1 != 0) AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 60 AND time >= toDateTime(0, 'UTC') AND time < '2023-11-14 22:13:00' GROUP BY time)) UNION ALL SELECT toStartOfMinute(time) AS i0, named(process_id_1) AS i1 FROM (SELECT time, agent_id, observation_point, l7_protocol, server_port, sidecar_hop, span_role, server_key, client_key, relay_server_key, relay_client_key, host_id_0, auto_service_type_0, auto_service_id_0, host_id_1, pod_cluster_id_1, process_id_1, auto_service_type_1, auto_service_id_1 FROM flow_metrics.`application_map.1s` WHERE observation_point < 6 OR NOT (time >= toDateTime(1699999980, 'UTC')) UNION ALL SELECT toDateTime(intDiv(toUnixTimestamp(time), 1) * 1, 'UTC'), agent_id, observation_point, l7_protocol, server_port, sidecar_hop, span_role, server_key, client_key, relay_server_key, relay_client_key, host_id_0, auto_service_type_0, auto_service_id_0, host_id_1, pod_cluster_id_1, process_id_1, auto_service_type_1, auto_service_id_1 FROM flow_log.`l7_flow_log` WHERE (time >= toDateTime(1699999980, 'UTC')) AND (flow_id, agent_id, batch_seq) NOT IN (... resent) AND NOT observation_point < 6 AND request_class = 0) WHERE ((((auto_service_type_1, auto_service_id_1) IN arrayDistinct(s0)) OR (auto_service_type_1 >= 254)) AND time >= toDateTime(1699999980, 'UTC') AND ((named(auto_service_type_1), named(auto_service_id_1)) IN arrayDistinct(s0)) AND (named(process_id_1) != 0)) AND ((observation_point < 6 AND (sidecar_hop < 3 OR pod_cluster_id_1 = 0) AND (if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) = 2) != (server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4 + client_key * 0x9e3779b97f4a7c15 + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) IN (... open links))) OR time >= toDateTime(1699999980, 'UTC') AND span_role != 3 AND observation_point >= 6 AND (1 AND (span_role = 2 OR NOT ((auto_service_type_1, auto_service_id_1, toInt64(intDiv(toUnixTimestamp(time), 60))) IN (... observed services)) AND NOT (if(observation_point = 6, host_id_0, if(auto_service_type_1 = 21 AND server_port != 0, host_id_1, 0)) != 0 AND (if(observation_point = 7, cityHash64(1, host_id_1, toUInt32(0), toInt32(server_port)), cityHash64(0, host_id_0, toUInt32(if(auto_service_type_0 = 21, 0, auto_service_id_0)), toInt32(if(server_port = 0, -l7_protocol, server_port)))), toInt64(intDiv(toUnixTimestamp(time), 60)), 0) IN (... observed ports)) AND NOT (cityHash64(auto_service_type_1, auto_service_id_1, host_id_1, server_port), toInt64(intDiv(toUnixTimestamp(time), 60)), 0) IN (... observed requests))))))) AS all_groups, (SELECT (groupArray(((kind * 4294967296) + id)), groupArray(shown)) FROM (SELECT kind, id, name AS shown FROM flow_tag.dictionary WHERE (kind, id) IN (SELECT arrayJoin([(13, tupleElement(one_group, 1))]) FROM (SELECT arrayJoin(all_groups) AS one_group)))) AS all_names SELECT tupleElement(one_group, 1) AS k0, transform(((13 * 4294967296) + k0), tupleElement(all_names, 1), tupleElement(all_names, 2), '') AS n0 FROM (SELECT arrayJoin(all_groups) AS one_group)) GROUP BY c1 ORDER BY c1 LIMIT 10000;

--> SHOW TAG l7_protocol VALUES FROM application WHERE auto_service = 'nginx'
-- Tag value []
-- Tag display_name []
-- at most 10000 rows
-- reads rollup.application.1d by service from 2023-10-15 00:00:00 until 2023-11-14 00:00:00
-- reads rollup.application.1h by service from 2023-11-14 00:00:00 until 2023-11-14 22:00:00
-- reads rollup.application.1m by service until 2023-10-15 00:00:00
-- reads rollup.application.1m by service from 2023-11-14 22:00:00 until 2023-11-14 22:13:00
-- reads flow_metrics.application_map.1s from 2023-11-14 22:13:00
WITH (SELECT groupArray((kind, id)) FROM flow_tag.dictionary WHERE (((kind < 40) AND (kind != 14) AND (kind != 11)) AND (kind, name) IN (... names where ((kind < 40) AND (kind != 14) AND (kind != 11)) AND (name = 'nginx')))) AS s0, (... peers) AS s1 SELECT min(k0) AS c0, transform(k0, [0, 20, 21, 40, 41, 43, 44, 45, 46, 47, 49, 59, 60, 61, 63, 80, 81, 82, 99, 100, 101, 102, 103, 104, 105, 106, 107, 120, 121, 127, 139], ['N/A', 'HTTP', 'HTTP2', 'Dubbo', 'gRPC', 'SofaRPC', 'FastCGI', 'bRPC', 'Tars', 'SOME/IP', 'Triple', 'Thrift', 'MySQL', 'PostgreSQL', 'SQLServer', 'Redis', 'MongoDB', 'Memcached', 'CQL', 'Kafka', 'MQTT', 'AMQP', 'OpenWire', 'NATS', 'Pulsar', 'ZMTP', 'RocketMQ', 'DNS', 'TLS', 'Custom', 'ZooKeeper'], toString(k0)) AS c1 FROM (SELECT DISTINCT i1 AS k0 FROM (SELECT toStartOfMinute(time) AS i0, l7_protocol AS i1 FROM rollup.`application.1d` WHERE ((level = 1) AND (time >= toDateTime(1697328000, 'UTC') AND time < '2023-11-14 00:00:00') AND ((auto_service_type_1, auto_service_id_1) IN arrayDistinct(s0)) AND 1 AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 86400 AND time >= toDateTime(1697328000, 'UTC') AND time < '2023-11-14 00:00:00' GROUP BY time)) UNION ALL SELECT toStartOfMinute(time) AS i0, l7_protocol AS i1 FROM rollup.`application.1h` WHERE ((level = 1) AND (time >= toDateTime(1699920000, 'UTC') AND time < '2023-11-14 22:00:00') AND ((auto_service_type_1, auto_service_id_1) IN arrayDistinct(s0)) AND 1 AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 3600 AND time >= toDateTime(1699920000, 'UTC') AND time < '2023-11-14 22:00:00' GROUP BY time)) UNION ALL SELECT toStartOfMinute(time) AS i0, l7_protocol AS i1 FROM rollup.`application.1m` WHERE ((level = 1) AND ((time >= toDateTime(0, 'UTC') AND time < '2023-10-15 00:00:00') OR (time >= toDateTime(1699999200, 'UTC') AND time < '2023-11-14 22:13:00')) AND ((auto_service_type_1, auto_service_id_1) IN arrayDistinct(s0)) AND 1 AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 60 AND time >= toDateTime(0, 'UTC') AND time < '2023-11-14 22:13:00' GROUP BY time)) UNION ALL SELECT toStartOfMinute(time) AS i0, l7_protocol AS i1 FROM (SELECT time, agent_id, observation_point, l7_protocol, server_port, sidecar_hop, span_role, server_key, client_key, relay_server_key, relay_client_key, host_id_0, auto_service_type_0, auto_service_id_0, host_id_1, pod_cluster_id_1, auto_service_type_1, auto_service_id_1 FROM flow_metrics.`application_map.1s` WHERE observation_point < 6 OR NOT (time >= toDateTime(1699999980, 'UTC')) UNION ALL SELECT toDateTime(intDiv(toUnixTimestamp(time), 1) * 1, 'UTC'), agent_id, observation_point, l7_protocol, server_port, sidecar_hop, span_role, server_key, client_key, relay_server_key, relay_client_key, host_id_0, auto_service_type_0, auto_service_id_0, host_id_1, pod_cluster_id_1, auto_service_type_1, auto_service_id_1 FROM flow_log.`l7_flow_log` WHERE (time >= toDateTime(1699999980, 'UTC')) AND (flow_id, agent_id, batch_seq) NOT IN (... resent) AND NOT observation_point < 6 AND request_class = 0) WHERE ((((auto_service_type_1, auto_service_id_1) IN arrayDistinct(s0)) OR (auto_service_type_1 >= 254)) AND time >= toDateTime(1699999980, 'UTC') AND ((named(auto_service_type_1), named(auto_service_id_1)) IN arrayDistinct(s0)) AND 1) AND ((observation_point < 6 AND (sidecar_hop < 3 OR pod_cluster_id_1 = 0) AND (if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) = 2) != (server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4 + client_key * 0x9e3779b97f4a7c15 + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) IN (... open links))) OR time >= toDateTime(1699999980, 'UTC') AND span_role != 3 AND observation_point >= 6 AND (1 AND (span_role = 2 OR NOT ((auto_service_type_1, auto_service_id_1, toInt64(intDiv(toUnixTimestamp(time), 60))) IN (... observed services)) AND NOT (if(observation_point = 6, host_id_0, if(auto_service_type_1 = 21 AND server_port != 0, host_id_1, 0)) != 0 AND (if(observation_point = 7, cityHash64(1, host_id_1, toUInt32(0), toInt32(server_port)), cityHash64(0, host_id_0, toUInt32(if(auto_service_type_0 = 21, 0, auto_service_id_0)), toInt32(if(server_port = 0, -l7_protocol, server_port)))), toInt64(intDiv(toUnixTimestamp(time), 60)), 0) IN (... observed ports)) AND NOT (cityHash64(auto_service_type_1, auto_service_id_1, host_id_1, server_port), toInt64(intDiv(toUnixTimestamp(time), 60)), 0) IN (... observed requests)))))) GROUP BY c1 ORDER BY c1 LIMIT 10000;

--> SHOW TAGS FROM application_map LIMIT 1
-- name | client_name | server_name | display_name | type | category | operators | description
-- time | time | time | time | int | row | =,!=,<,<=,>,>=,in,not in | start of the interval
SELECT name, client, server, name, 'string', category, '=,!=,in,not in,like,not like,regexp,not regexp', '' FROM (SELECT DISTINCT multiIf(((kind = 3) AND startsWith(attribute, 'tag.')), concat('', attribute), ((kind = 11) AND startsWith(attribute, 'label.')), concat('k8s.', attribute), ((kind = 11) AND startsWith(attribute, 'annotation.')), concat('k8s.', attribute), ((kind = 11) AND startsWith(attribute, 'env.')), concat('k8s.', attribute), ((kind = 4) AND startsWith(attribute, 'tag.')), concat('cloud.', attribute), concat(transform(kind, [1, 2, 3, 4, 24, 5, 6, 7, 8, 9, 10, 11, 12, 18, 19, 20, 17, 14], ['region', 'az', 'host', 'chost', 'hypervisor', 'vpc', 'subnet', 'pod_cluster', 'pod_node', 'pod_ns', 'pod_group', 'pod', 'pod_service', 'pod_ingress', 'lb', 'natgw', 'service', 'container'], ''), '.', attribute)) AS name, concat(name, '_0') AS client, concat(name, '_1') AS server, 'end' AS category FROM (SELECT kind, arrayJoin(names) AS attribute FROM (SELECT kind, mapKeys(mapSort(attributes)) AS names FROM flow_tag.resources WHERE kind IN (1, 2, 3, 4, 24, 5, 6, 7, 8, 9, 10, 11, 12, 18, 19, 20, 17, 14) GROUP BY kind, names))) ORDER BY name LIMIT 10000;

--> SHOW TAG host.os VALUES FROM application
-- Tag value []
-- Tag display_name []
-- at most 10000 rows
SELECT min(arrayElement(attributes, 'os')) AS c0, arrayElement(attributes, 'os') AS c1 FROM flow_tag.resources FINAL WHERE ((kind = 3) AND (arrayElement(attributes, 'os') != '')) GROUP BY c1 ORDER BY c1 LIMIT 10000;

--> SHOW TAG tag.team VALUES FROM application WHERE display_name LIKE 's*' LIMIT 5
-- Tag value []
-- Tag display_name []
-- at most 5 rows
SELECT min(arrayElement(attributes, 'tag.team')) AS c0, arrayElement(attributes, 'tag.team') AS c1 FROM flow_tag.resources FINAL WHERE (((kind = 3) AND like(arrayElement(attributes, 'tag.team'), 's%')) AND (arrayElement(attributes, 'tag.team') != '')) GROUP BY c1 ORDER BY c1 LIMIT 5;

--> SHOW TAG k8s.label.app VALUES FROM application WHERE display_name LIKE 's%'
-- Tag value []
-- Tag display_name []
-- at most 10000 rows
SELECT min(arrayElement(attributes, 'label.app')) AS c0, arrayElement(attributes, 'label.app') AS c1 FROM flow_tag.resources FINAL WHERE ((kind IN (11, 10, 12) AND like(arrayElement(attributes, 'label.app'), 's%')) AND (arrayElement(attributes, 'label.app') != '')) GROUP BY c1 ORDER BY c1 LIMIT 10000;

--> SHOW TAG `k8s.label.app.kubernetes.io/name` VALUES FROM application WHERE `k8s.label.app.kubernetes.io/name` ILIKE '%web%'
-- Tag value []
-- Tag display_name []
-- at most 10000 rows
SELECT min(arrayElement(attributes, 'label.app.kubernetes.io/name')) AS c0, arrayElement(attributes, 'label.app.kubernetes.io/name') AS c1 FROM flow_tag.resources FINAL WHERE ((kind IN (11, 10, 12) AND ilike(arrayElement(attributes, 'label.app.kubernetes.io/name'), '%web%')) AND (arrayElement(attributes, 'label.app.kubernetes.io/name') != '')) GROUP BY c1 ORDER BY c1 LIMIT 10000;

--> SHOW TAGS FROM l7_flow_log LIMIT 1
-- name | client_name | server_name | display_name | type | category | operators | description
-- start_time | start_time | start_time | start_time | int | row | =,!=,<,<=,>,>=,in,not in | time of the first request byte
SELECT name, client, server, name, 'string', category, '=,!=,in,not in,like,not like,regexp,not regexp', '' FROM (SELECT DISTINCT multiIf(((kind = 3) AND startsWith(attribute, 'tag.')), concat('', attribute), ((kind = 11) AND startsWith(attribute, 'label.')), concat('k8s.', attribute), ((kind = 11) AND startsWith(attribute, 'annotation.')), concat('k8s.', attribute), ((kind = 11) AND startsWith(attribute, 'env.')), concat('k8s.', attribute), ((kind = 4) AND startsWith(attribute, 'tag.')), concat('cloud.', attribute), concat(transform(kind, [1, 2, 3, 4, 24, 5, 6, 7, 8, 9, 10, 11, 12, 18, 19, 20, 17, 14], ['region', 'az', 'host', 'chost', 'hypervisor', 'vpc', 'subnet', 'pod_cluster', 'pod_node', 'pod_ns', 'pod_group', 'pod', 'pod_service', 'pod_ingress', 'lb', 'natgw', 'service', 'container'], ''), '.', attribute)) AS name, concat(name, '_0') AS client, concat(name, '_1') AS server, 'end' AS category FROM (SELECT kind, arrayJoin(names) AS attribute FROM (SELECT kind, mapKeys(mapSort(attributes)) AS names FROM flow_tag.resources WHERE kind IN (1, 2, 3, 4, 24, 5, 6, 7, 8, 9, 10, 11, 12, 18, 19, 20, 17, 14) GROUP BY kind, names)) UNION ALL SELECT concat('attribute.', attribute) AS name, name AS client, name AS server, 'row' AS category FROM (SELECT DISTINCT arrayJoin(mapKeys(attributes)) AS attribute FROM flow_log.`l7_flow_log` WHERE (time >= toDateTime(1699996400, 'UTC')))) ORDER BY name LIMIT 10000;

--> SHOW TAG attribute.db.namespace VALUES FROM l7_flow_log WHERE attribute.db.namespace ILIKE '%1%' AND time > now() - 300 LIMIT 5
-- Tag value []
-- Tag display_name []
-- at most 5 rows
SELECT arrayElement(attributes, 'db.namespace') AS c0, c0 AS c1 FROM flow_log.`l7_flow_log` WHERE ((ilike(arrayElement(attributes, 'db.namespace'), '%1%') AND (time >= toDateTime(1699999701, 'UTC'))) AND (arrayElement(attributes, 'db.namespace') != '')) GROUP BY c0 ORDER BY c0 LIMIT 5;

--> SHOW TAG region VALUES
-- Tag value []
-- Tag display_name []
-- at most 10000 rows
SELECT min(id) AS c0, name AS c1 FROM flow_tag.ids WHERE (kind = 1) GROUP BY c1 ORDER BY c1 LIMIT 10000;

--> SHOW TAG signal_source VALUES FROM application_map
-- value | display_name | description
-- 0 | packet | network packets
-- 3 | ebpf | system calls and functions traced with eBPF
-- 4 | otel | spans from OpenTelemetry, SkyWalking or Sentry

--> SHOW TAG host_ip VALUES FROM network
-- Tag value []
-- Tag display_name []
-- at most 10000 rows
SELECT min(arrayElement(attributes, 'ip')) AS c0, arrayElement(attributes, 'ip') AS c1 FROM flow_tag.resources FINAL WHERE ((kind = 3) AND (arrayElement(attributes, 'ip') != '')) GROUP BY c1 ORDER BY c1 LIMIT 10000;
