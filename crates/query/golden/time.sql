--> SELECT time(time, 10) AS t, Avg(request) FROM application WHERE time > now() - 7200 GROUP BY t
-- Time t [s]
-- Metric Avg(request) [requests/s]
-- at most 10000 rows
-- reads flow_metrics.application_map.1s from 2023-11-14 20:13:21 until 2023-11-14 22:13:10
SELECT (intDiv(toUnixTimestamp(time), 10) * 10) AS c0, (sum(request) / greatest((least(((intDiv(toUnixTimestamp(time), 10) * 10) + 10), 1699999990) - greatest((intDiv(toUnixTimestamp(time), 10) * 10), 1699992801)), 1)) AS c1 FROM flow_metrics.`application_map.1s` WHERE (((time >= toDateTime(1699992801, 'UTC')) AND (time < '2023-11-14 22:13:10')) AND ((observation_point < 6 AND (sidecar_hop < 3 OR pod_cluster_id_1 = 0) AND if(toUnixTimestamp(time) < 1699999980, (if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) = 2) != (server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4 + client_key * 0x9e3779b97f4a7c15 + intDiv(toUnixTimestamp(time), 60) * 0xc2b2ae3d27d4eb4f + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) IN (... departures) OR server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4 + client_key * 0x9e3779b97f4a7c15 + toUnixTimestamp(time) * 0xc2b2ae3d27d4eb4f + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) IN (... departures)), (if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) = 2) != ((bitNot(server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4) + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) IN (... open links)) != (server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4 + client_key * 0x9e3779b97f4a7c15 + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) IN (... open links)))) AND server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4 + toUInt32(client_key + (agent_id * 4 + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2))) * 2654435761) * 0x9e3779b97f4a7c15 + least(intDiv(toUnixTimestamp(time), 60), 28333332) * 0xc2b2ae3d27d4eb4f NOT IN (... departures)) OR time >= toDateTime(1699992801, 'UTC') AND time < '2023-11-14 22:13:10' AND span_role != 3 AND observation_point >= 6 AND (1 AND (span_role = 2 OR NOT ((auto_service_type_1, auto_service_id_1, toInt64(intDiv(toUnixTimestamp(time), 60))) IN (... observed services)) AND NOT (if(observation_point = 6, host_id_0, if(auto_service_type_1 = 21 AND server_port != 0, host_id_1, 0)) != 0 AND (if(observation_point = 7, cityHash64(1, host_id_1, toUInt32(0), toInt32(server_port)), cityHash64(0, host_id_0, toUInt32(if(auto_service_type_0 = 21, 0, auto_service_id_0)), toInt32(if(server_port = 0, -l7_protocol, server_port)))), toInt64(intDiv(toUnixTimestamp(time), 60)), 0) IN (... observed ports)) AND NOT (cityHash64(auto_service_type_1, auto_service_id_1, host_id_1, server_port), toInt64(intDiv(toUnixTimestamp(time), 60)), 0) IN (... observed requests))) AND NOT (auto_service_type_1 = 21 AND (span_role = 1 OR span_role = 4 AND host_id_0 = 0 AND host_id_1 = 0) AND (auto_service_id_1, host_id_1, least(toInt64(intDiv(toUnixTimestamp(time), 60)), 28333333)) IN (SELECT toUInt32(server), client, arrayJoin(if(toInt64(intDiv(toUnixTimestamp(time), 60)) >= 28333328, [toInt64(intDiv(toUnixTimestamp(time), 60)), 28333333], [toInt64(intDiv(toUnixTimestamp(time), 60))])) FROM rollup.`departures` WHERE source = 24 AND time >= toDateTime(1699992780, 'UTC') AND time < '2023-11-14 22:13:00' AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 60 AND time >= toDateTime(1699992780, 'UTC') AND time < '2023-11-14 22:13:00' GROUP BY time) AND preferred = 2)))) GROUP BY (intDiv(toUnixTimestamp(time), 10) * 10) LIMIT 10000;

--> SELECT time(time, 10) AS t, Avg(request), PerSecond(Sum(request)) FROM application WHERE time > now() - 172800 GROUP BY t
-- Time t [s]
-- Metric Avg(request) [requests/s]
-- Metric PerSecond(Sum(request)) [requests/s]
-- at most 10000 rows
-- reads rollup.application.1m by service from 2023-11-12 22:14:00 until 2023-11-14 22:13:00
-- reads flow_metrics.application_map.1s from 2023-11-14 22:13:00 until 2023-11-14 22:13:10
-- note: time buckets are 60 s wide instead of 10 s, because each row of application_map.1m aggregates 60 s
SELECT (intDiv(toUnixTimestamp(i0), 60) * 60) AS c0, (sum(i1) / greatest((least(((intDiv(toUnixTimestamp(i0), 60) * 60) + 60), 1699999990) - greatest((intDiv(toUnixTimestamp(i0), 60) * 60), 1699827240)), 1)) AS c1, (sum(i1) / greatest((least(((intDiv(toUnixTimestamp(i0), 60) * 60) + 60), 1699999990) - greatest((intDiv(toUnixTimestamp(i0), 60) * 60), 1699827240)), 1)) AS c2 FROM (SELECT toStartOfMinute(time) AS i0, request AS i1 FROM rollup.`application.1m` WHERE ((level = 1) AND (time >= toDateTime(1699827240, 'UTC') AND time < '2023-11-14 22:13:00') AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 60 AND time >= toDateTime(1699827240, 'UTC') AND time < '2023-11-14 22:13:00' GROUP BY time)) UNION ALL SELECT toStartOfMinute(time) AS i0, request AS i1 FROM flow_metrics.`application_map.1s` WHERE ((time >= toDateTime(1699999980, 'UTC') AND time < '2023-11-14 22:13:10' AND (time < '2023-11-14 22:13:10')) AND ((observation_point < 6 AND (sidecar_hop < 3 OR pod_cluster_id_1 = 0) AND (if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) = 2) != ((bitNot(server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4) + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) IN (... open links)) != (server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4 + client_key * 0x9e3779b97f4a7c15 + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) IN (... open links))) AND server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4 + toUInt32(client_key + (agent_id * 4 + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2))) * 2654435761) * 0x9e3779b97f4a7c15 + least(intDiv(toUnixTimestamp(time), 60), 28333332) * 0xc2b2ae3d27d4eb4f NOT IN (... departures)) OR time >= toDateTime(1699999980, 'UTC') AND time < '2023-11-14 22:13:10' AND span_role != 3 AND observation_point >= 6 AND (1 AND (span_role = 2 OR NOT ((auto_service_type_1, auto_service_id_1, toInt64(intDiv(toUnixTimestamp(time), 60))) IN (... observed services)) AND NOT (if(observation_point = 6, host_id_0, if(auto_service_type_1 = 21 AND server_port != 0, host_id_1, 0)) != 0 AND (if(observation_point = 7, cityHash64(1, host_id_1, toUInt32(0), toInt32(server_port)), cityHash64(0, host_id_0, toUInt32(if(auto_service_type_0 = 21, 0, auto_service_id_0)), toInt32(if(server_port = 0, -l7_protocol, server_port)))), toInt64(intDiv(toUnixTimestamp(time), 60)), 0) IN (... observed ports)) AND NOT (cityHash64(auto_service_type_1, auto_service_id_1, host_id_1, server_port), toInt64(intDiv(toUnixTimestamp(time), 60)), 0) IN (... observed requests))) AND NOT (auto_service_type_1 = 21 AND (span_role = 1 OR span_role = 4 AND host_id_0 = 0 AND host_id_1 = 0) AND (auto_service_id_1, host_id_1, least(toInt64(intDiv(toUnixTimestamp(time), 60)), 28333333)) IN (SELECT toUInt32(server), client, arrayJoin(if(toInt64(intDiv(toUnixTimestamp(time), 60)) >= 28333328, [toInt64(intDiv(toUnixTimestamp(time), 60)), 28333333], [toInt64(intDiv(toUnixTimestamp(time), 60))])) FROM rollup.`departures` WHERE source = 24 AND time >= toDateTime(1699999680, 'UTC') AND time < '2023-11-14 22:13:00' AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 60 AND time >= toDateTime(1699999680, 'UTC') AND time < '2023-11-14 22:13:00' GROUP BY time) AND preferred = 2))))) GROUP BY (intDiv(toUnixTimestamp(i0), 60) * 60) LIMIT 10000;

--> SELECT time(time, 90) AS t, Avg(request) FROM application.1m WHERE time > now() - 7200 GROUP BY t
-- Time t [s]
-- Metric Avg(request) [requests/s]
-- at most 10000 rows
-- reads rollup.application.1m by service from 2023-11-14 20:14:00 until 2023-11-14 22:13:00
-- note: time buckets are 120 s wide instead of 90 s, because each row of application_map.1m aggregates 60 s
SELECT (intDiv(toUnixTimestamp(i0), 120) * 120) AS c0, (sum(i1) / greatest((least(((intDiv(toUnixTimestamp(i0), 120) * 120) + 120), 1699999980) - greatest((intDiv(toUnixTimestamp(i0), 120) * 120), 1699992840)), 1)) AS c1 FROM (SELECT toStartOfMinute(time) AS i0, request AS i1 FROM rollup.`application.1m` WHERE ((level = 1) AND (time >= toDateTime(1699992840, 'UTC') AND time < '2023-11-14 22:13:00') AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 60 AND time >= toDateTime(1699992840, 'UTC') AND time < '2023-11-14 22:13:00' GROUP BY time))) GROUP BY (intDiv(toUnixTimestamp(i0), 120) * 120) LIMIT 10000;

--> SELECT time(time, 10) AS t, Avg(byte) FROM l4_flow_log WHERE time > now() - 300 GROUP BY t
-- Time t [s]
-- Metric Avg(byte) [bytes/s]
-- at most 10000 rows
-- note: time buckets are 60 s wide instead of 10 s, because each row of l4_flow_log aggregates 60 s
-- note: l4_flow_log has a row for each side that observed the traffic; network_map counts it once
SELECT (intDiv(toUnixTimestamp(time), 60) * 60) AS c0, (sum((byte_tx + byte_rx)) / greatest((least(((intDiv(toUnixTimestamp(time), 60) * 60) + 60), 1699999980) - greatest((intDiv(toUnixTimestamp(time), 60) * 60), 1699999701)), 1)) AS c1 FROM flow_log.`l4_flow_log` WHERE ((time >= toDateTime(1699999701, 'UTC')) AND (time < '2023-11-14 22:13:00')) GROUP BY (intDiv(toUnixTimestamp(time), 60) * 60) LIMIT 10000;

--> SELECT Avg(request) FROM application.1m WHERE time > now() - 300 AND time < now() + 3600
-- Metric Avg(request) [requests/s]
-- at most 10000 rows
-- reads rollup.application.1m by service from 2023-11-14 22:09:00 until 2023-11-14 22:13:00
SELECT (sum(i1) / 240) AS c0 FROM (SELECT toStartOfMinute(time) AS i0, request AS i1 FROM rollup.`application.1m` WHERE ((level = 1) AND (time >= toDateTime(1699999740, 'UTC') AND time < '2023-11-14 22:13:00') AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 60 AND time >= toDateTime(1699999740, 'UTC') AND time < '2023-11-14 22:13:00' GROUP BY time))) LIMIT 10000;

--> SELECT toStartOfFiveMinutes(time) AS t, toStartOfInterval(time, INTERVAL 5 MINUTE), count() FROM l7_flow_log GROUP BY t
-- Time t [s]
-- Time toStartOfInterval(time, INTERVAL 5 MINUTE) [s]
-- Metric count() []
-- at most 10000 rows
SELECT (intDiv(toUnixTimestamp(time), 300) * 300) AS c0, (intDiv(toUnixTimestamp(time), 300) * 300) AS c1, count() AS c2 FROM flow_log.`l7_flow_log` GROUP BY (intDiv(toUnixTimestamp(time), 300) * 300) LIMIT 10000;

--> SELECT count() FROM l7_flow_log WHERE start_time > now() - 300 AND end_time <= 1700000000
-- Metric count() []
-- at most 10000 rows
SELECT count() AS c0 FROM flow_log.`l7_flow_log` WHERE ((toUnixTimestamp64Micro(start_time) > 1699999700000000) AND (toUnixTimestamp64Micro(time) <= 1700000000000000)) LIMIT 10000;

--> SELECT count() FROM l7_flow_log WHERE start_time >= 1699999700123456 AND end_time IN (1699999700123)
-- Metric count() []
-- at most 10000 rows
SELECT count() AS c0 FROM flow_log.`l7_flow_log` WHERE ((toUnixTimestamp64Micro(start_time) >= 1699999700123456) AND (toUnixTimestamp64Micro(time) = 1699999700123000)) LIMIT 10000;

--> SELECT count() FROM l7_flow_log WHERE start_time >= '2023-11-14 23:08:20' AND end_time < '2023-11-14T22:13:20.5Z'
-- Metric count() []
-- at most 10000 rows
-- note: dates without an offset are interpreted in time zone Europe/Berlin
SELECT count() AS c0 FROM flow_log.`l7_flow_log` WHERE ((toUnixTimestamp64Micro(start_time) >= 1699999700000000) AND (toUnixTimestamp64Micro(time) < 1700000000500000)) LIMIT 10000;

--> SELECT count() FROM l7_flow_log WHERE time >= '2023-11-14' AND time < '2023-11-14 23:08:20'
-- Metric count() []
-- at most 10000 rows
-- note: dates without an offset are interpreted in time zone Europe/Berlin
SELECT count() AS c0 FROM flow_log.`l7_flow_log` WHERE ((time >= toDateTime(1699916400, 'UTC')) AND (time < toDateTime64(1699999700, 0, 'UTC'))) LIMIT 10000;

--> SELECT count() FROM l7_flow_log WHERE time BETWEEN '2023-11-14T17:08:20-05:00' AND now()
-- Metric count() []
-- at most 10000 rows
SELECT count() AS c0 FROM flow_log.`l7_flow_log` WHERE ((time >= toDateTime(1699999700, 'UTC')) AND (time < toDateTime64(1700000001, 0, 'UTC'))) LIMIT 10000;

--> SELECT count() FROM application WHERE time > now() - INTERVAL 5 MINUTE
-- Metric count() []
-- at most 10000 rows
-- reads flow_metrics.application_map.1s from 2023-11-14 22:08:21 until 2023-11-14 22:13:10
SELECT count() AS c0 FROM flow_metrics.`application_map.1s` WHERE (((time >= toDateTime(1699999701, 'UTC')) AND (time < '2023-11-14 22:13:10')) AND ((observation_point < 6 AND (sidecar_hop < 3 OR pod_cluster_id_1 = 0) AND if(toUnixTimestamp(time) < 1699999980, (if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) = 2) != (server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4 + client_key * 0x9e3779b97f4a7c15 + intDiv(toUnixTimestamp(time), 60) * 0xc2b2ae3d27d4eb4f + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) IN (... departures) OR server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4 + client_key * 0x9e3779b97f4a7c15 + toUnixTimestamp(time) * 0xc2b2ae3d27d4eb4f + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) IN (... departures)), (if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) = 2) != ((bitNot(server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4) + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) IN (... open links)) != (server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4 + client_key * 0x9e3779b97f4a7c15 + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) IN (... open links)))) AND server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4 + toUInt32(client_key + (agent_id * 4 + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2))) * 2654435761) * 0x9e3779b97f4a7c15 + least(intDiv(toUnixTimestamp(time), 60), 28333332) * 0xc2b2ae3d27d4eb4f NOT IN (... departures)) OR time >= toDateTime(1699999701, 'UTC') AND time < '2023-11-14 22:13:10' AND span_role != 3 AND observation_point >= 6 AND (1 AND (span_role = 2 OR NOT ((auto_service_type_1, auto_service_id_1, toInt64(intDiv(toUnixTimestamp(time), 60))) IN (... observed services)) AND NOT (if(observation_point = 6, host_id_0, if(auto_service_type_1 = 21 AND server_port != 0, host_id_1, 0)) != 0 AND (if(observation_point = 7, cityHash64(1, host_id_1, toUInt32(0), toInt32(server_port)), cityHash64(0, host_id_0, toUInt32(if(auto_service_type_0 = 21, 0, auto_service_id_0)), toInt32(if(server_port = 0, -l7_protocol, server_port)))), toInt64(intDiv(toUnixTimestamp(time), 60)), 0) IN (... observed ports)) AND NOT (cityHash64(auto_service_type_1, auto_service_id_1, host_id_1, server_port), toInt64(intDiv(toUnixTimestamp(time), 60)), 0) IN (... observed requests))) AND NOT (auto_service_type_1 = 21 AND (span_role = 1 OR span_role = 4 AND host_id_0 = 0 AND host_id_1 = 0) AND (auto_service_id_1, host_id_1, least(toInt64(intDiv(toUnixTimestamp(time), 60)), 28333333)) IN (SELECT toUInt32(server), client, arrayJoin(if(toInt64(intDiv(toUnixTimestamp(time), 60)) >= 28333328, [toInt64(intDiv(toUnixTimestamp(time), 60)), 28333333], [toInt64(intDiv(toUnixTimestamp(time), 60))])) FROM rollup.`departures` WHERE source = 24 AND time >= toDateTime(1699999680, 'UTC') AND time < '2023-11-14 22:13:00' AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 60 AND time >= toDateTime(1699999680, 'UTC') AND time < '2023-11-14 22:13:00' GROUP BY time) AND preferred = 2)))) LIMIT 10000;

--> SELECT count() FROM application WHERE time >= today() - 7 AND time < toDateTime('2023-11-14 09:00:00', 'Asia/Tokyo')
-- Metric count() []
-- at most 10000 rows
-- reads flow_metrics.application_map.1m from 2023-11-06 23:00:00 until 2023-11-14 00:00:00
-- note: rows older than 3 days are missing, because they expire (retention.raw_minute_metrics)
-- note: dates without an offset are interpreted in time zone Europe/Berlin
SELECT count() AS c0 FROM flow_metrics.`application_map.1m` WHERE (((time >= toDateTime(1699311600, 'UTC')) AND (time < toDateTime64(1699920000, 0, 'UTC'))) AND ((observation_point < 6 AND (sidecar_hop < 3 OR pod_cluster_id_1 = 0) AND (if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) = 2) != (server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4 + client_key * 0x9e3779b97f4a7c15 + intDiv(toUInt32(time + start_second), 60) * 0xc2b2ae3d27d4eb4f + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) IN (... departures) OR server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4 + client_key * 0x9e3779b97f4a7c15 + toUInt32(time + start_second) * 0xc2b2ae3d27d4eb4f + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) IN (... departures)) AND server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4 + toUInt32(client_key + (agent_id * 4 + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2))) * 2654435761) * 0x9e3779b97f4a7c15 + intDiv(toUInt32(time + start_second), 60) * 0xc2b2ae3d27d4eb4f NOT IN (... departures)) OR time >= toDateTime(1699311600, 'UTC') AND time < '2023-11-14 00:00:00' AND span_role != 3 AND observation_point >= 6 AND (1 AND (span_role = 2 OR NOT ((auto_service_type_1, auto_service_id_1, toInt64(intDiv(toUnixTimestamp(time), 60))) IN (... observed services)) AND NOT (if(observation_point = 6, host_id_0, if(auto_service_type_1 = 21 AND server_port != 0, host_id_1, 0)) != 0 AND (if(observation_point = 7, cityHash64(1, host_id_1, toUInt32(0), toInt32(server_port)), cityHash64(0, host_id_0, toUInt32(if(auto_service_type_0 = 21, 0, auto_service_id_0)), toInt32(if(server_port = 0, -l7_protocol, server_port)))), toInt64(intDiv(toUnixTimestamp(time), 60)), 0) IN (... observed ports)) AND NOT (cityHash64(auto_service_type_1, auto_service_id_1, host_id_1, server_port), toInt64(intDiv(toUnixTimestamp(time), 60)), 0) IN (... observed requests))) AND NOT (auto_service_type_1 = 21 AND (span_role = 1 OR span_role = 4 AND host_id_0 = 0 AND host_id_1 = 0) AND (auto_service_id_1, host_id_1, least(toInt64(intDiv(toUnixTimestamp(time), 60)), 28333333)) IN (SELECT toUInt32(server), client, toInt64(intDiv(toUnixTimestamp(time), 60)) FROM rollup.`departures` WHERE source = 24 AND time >= toDateTime(1699311600, 'UTC') AND time < '2023-11-14 00:00:00' AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 60 AND time >= toDateTime(1699311600, 'UTC') AND time < '2023-11-14 00:00:00' GROUP BY time) AND preferred = 2)))) LIMIT 10000;

--> SELECT min(time), max(time) - min(time), max(start_time) FROM l7_flow_log
-- Metric min(time) [unix_s]
-- Metric max(time) - min(time) [s]
-- Metric max(start_time) [unix_us]
-- at most 10000 rows
SELECT minOrNullIf(toUnixTimestamp(time), 1) AS c0, (maxOrNullIf(toUnixTimestamp(time), 1) - minOrNullIf(toUnixTimestamp(time), 1)) AS c1, maxOrNullIf(toUnixTimestamp64Micro(start_time), 1) AS c2 FROM flow_log.`l7_flow_log` LIMIT 10000;

--> SELECT time(time, 60) AS t, count() FROM l7_flow_log GROUP BY t HAVING t >= '2023-11-14 23:10'
-- Time t [s]
-- Metric count() []
-- at most 10000 rows
-- note: dates without an offset are interpreted in time zone Europe/Berlin
SELECT (intDiv(toUnixTimestamp(time), 60) * 60) AS c0, count() AS c1 FROM flow_log.`l7_flow_log` GROUP BY (intDiv(toUnixTimestamp(time), 60) * 60) HAVING ((intDiv(toUnixTimestamp(time), 60) * 60) >= 1699999800) LIMIT 10000;

--> SELECT count() FROM l7_flow_log WHERE time > 'some day'
-- refused: invalid timestamp (line 1, column 46); e.g. now() - 300, '2026-01-02 03:04:05', 1700000000 (Unix seconds)

--> SELECT count() FROM l7_flow_log WHERE toDate(time) = '2023-11-14'
-- Metric count() []
-- at most 10000 rows
-- note: dates without an offset are interpreted in time zone Europe/Berlin
SELECT count() AS c0 FROM flow_log.`l7_flow_log` WHERE (toInt64((toUnixTimestamp(toDateTime(toDate(toDateTime(toUnixTimestamp(time), 'Europe/Berlin')), 'Europe/Berlin')) * 1000000)) = 1699916400000000) LIMIT 10000;
