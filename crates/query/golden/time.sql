--> SELECT time(time, 10) AS t, Avg(request) FROM application WHERE time > now() - 7200 GROUP BY t
-- Time t [s]
-- Metric Avg(request) [requests/s]
-- at most 10000 rows
SELECT (intDiv(toUnixTimestamp(time), 10) * 10) AS c0, (sum(request) / 10) AS c1 FROM flow_metrics.`application_map.1s` WHERE ((time >= toDateTime(1699992801, 'UTC')) AND ((multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3), 1, 2) = 2) != arrayExists(..., [intDiv(toUnixTimestamp(time), 60), intDiv(toUnixTimestamp(time), 1)]))) GROUP BY (intDiv(toUnixTimestamp(time), 10) * 10) LIMIT 10000;

--> SELECT time(time, 10) AS t, Avg(request), PerSecond(Sum(request)) FROM application WHERE time > now() - 172800 GROUP BY t
-- Time t [s]
-- Metric Avg(request) [requests/s]
-- Metric PerSecond(Sum(request)) [requests/s]
-- at most 10000 rows
-- note: time buckets are 60 s wide instead of 10 s, because each row of application_map.1m aggregates 60 s
SELECT (intDiv(toUnixTimestamp(time), 60) * 60) AS c0, (sum(request) / 60) AS c1, (sum(request) / 60) AS c2 FROM flow_metrics.`application_map.1m` WHERE ((time >= toDateTime(1699827201, 'UTC')) AND ((multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3), 1, 2) = 2) != arrayExists(..., [intDiv(toUInt32(time + start_second), 3600), intDiv(toUInt32(time + start_second), 60)]))) GROUP BY (intDiv(toUnixTimestamp(time), 60) * 60) LIMIT 10000;

--> SELECT time(time, 90) AS t, Avg(request) FROM application.1m WHERE time > now() - 7200 GROUP BY t
-- Time t [s]
-- Metric Avg(request) [requests/s]
-- at most 10000 rows
-- note: time buckets are 120 s wide instead of 90 s, because each row of application_map.1m aggregates 60 s
SELECT (intDiv(toUnixTimestamp(time), 120) * 120) AS c0, (sum(request) / 120) AS c1 FROM flow_metrics.`application_map.1m` WHERE ((time >= toDateTime(1699992801, 'UTC')) AND ((multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3), 1, 2) = 2) != arrayExists(..., [intDiv(toUInt32(time + start_second), 60), intDiv(toUInt32(time + start_second), 1)]))) GROUP BY (intDiv(toUnixTimestamp(time), 120) * 120) LIMIT 10000;

--> SELECT time(time, 10) AS t, Avg(byte) FROM l4_flow_log WHERE time > now() - 300 GROUP BY t
-- Time t [s]
-- Metric Avg(byte) [bytes/s]
-- at most 10000 rows
-- note: time buckets are 60 s wide instead of 10 s, because each row of l4_flow_log aggregates 60 s
SELECT (intDiv(toUnixTimestamp(time), 60) * 60) AS c0, (sum((byte_tx + byte_rx)) / 60) AS c1 FROM flow_log.`l4_flow_log` WHERE ((time >= toDateTime(1699999701, 'UTC')) AND (duplicate = 0 AND (multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3), 1, 2) = 2) != arrayExists(..., [intDiv(toUnixTimestamp(time), 60), intDiv(toUnixTimestamp(time), 1)]))) GROUP BY (intDiv(toUnixTimestamp(time), 60) * 60) LIMIT 10000;

--> SELECT Avg(request) FROM application.1m WHERE time > now() - 300 AND time < now() + 3600
-- Metric Avg(request) [requests/s]
-- at most 10000 rows
SELECT (sum(request) / 261) AS c0 FROM flow_metrics.`application_map.1m` WHERE (((time >= toDateTime(1699999701, 'UTC')) AND (time < toDateTime(1700003600, 'UTC'))) AND ((multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3), 1, 2) = 2) != arrayExists(..., [intDiv(toUInt32(time + start_second), 60), intDiv(toUInt32(time + start_second), 1)]))) LIMIT 10000;

--> SELECT toStartOfFiveMinutes(time) AS t, toStartOfInterval(time, INTERVAL 5 MINUTE), count() FROM l7_flow_log GROUP BY t
-- Time t [s]
-- Time toStartOfInterval(time, INTERVAL 5 MINUTE) [s]
-- Metric count() []
-- at most 10000 rows
SELECT (intDiv(toUnixTimestamp(time), 300) * 300) AS c0, (intDiv(toUnixTimestamp(time), 300) * 300) AS c1, count() AS c2 FROM flow_log.`l7_flow_log` WHERE (duplicate = 0 AND (multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3), 1, 2) = 2) != arrayExists(..., [intDiv(toUnixTimestamp(time), 3600), intDiv(toUnixTimestamp(time), 60)])) GROUP BY (intDiv(toUnixTimestamp(time), 300) * 300) LIMIT 10000;

--> SELECT count() FROM l7_flow_log WHERE start_time > now() - 300 AND end_time <= 1700000000
-- Metric count() []
-- at most 10000 rows
SELECT count() AS c0 FROM flow_log.`l7_flow_log` WHERE (((toUnixTimestamp64Micro(start_time) > 1699999700000000) AND (toUnixTimestamp64Micro(time) <= 1700000000000000)) AND (duplicate = 0 AND (multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3), 1, 2) = 2) != arrayExists(..., [intDiv(toUnixTimestamp(time), 3600), intDiv(toUnixTimestamp(time), 60)]))) LIMIT 10000;

--> SELECT count() FROM l7_flow_log WHERE start_time >= 1699999700123456 AND end_time IN (1699999700123)
-- Metric count() []
-- at most 10000 rows
SELECT count() AS c0 FROM flow_log.`l7_flow_log` WHERE (((toUnixTimestamp64Micro(start_time) >= 1699999700123456) AND (toUnixTimestamp64Micro(time) = 1699999700123000)) AND (duplicate = 0 AND (multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3), 1, 2) = 2) != arrayExists(..., [intDiv(toUnixTimestamp(time), 3600), intDiv(toUnixTimestamp(time), 60)]))) LIMIT 10000;

--> SELECT count() FROM l7_flow_log WHERE start_time >= '2023-11-14 23:08:20' AND end_time < '2023-11-14T22:13:20.5Z'
-- Metric count() []
-- at most 10000 rows
-- note: dates without an offset are interpreted in time zone Europe/Berlin
SELECT count() AS c0 FROM flow_log.`l7_flow_log` WHERE (((toUnixTimestamp64Micro(start_time) >= 1699999700000000) AND (toUnixTimestamp64Micro(time) < 1700000000500000)) AND (duplicate = 0 AND (multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3), 1, 2) = 2) != arrayExists(..., [intDiv(toUnixTimestamp(time), 3600), intDiv(toUnixTimestamp(time), 60)]))) LIMIT 10000;

--> SELECT count() FROM l7_flow_log WHERE time >= '2023-11-14' AND time < '2023-11-14 23:08:20'
-- Metric count() []
-- at most 10000 rows
-- note: dates without an offset are interpreted in time zone Europe/Berlin
SELECT count() AS c0 FROM flow_log.`l7_flow_log` WHERE (((time >= toDateTime(1699916400, 'UTC')) AND (time < toDateTime(1699999700, 'UTC'))) AND (duplicate = 0 AND (multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3), 1, 2) = 2) != arrayExists(..., [intDiv(toUnixTimestamp(time), 3600), intDiv(toUnixTimestamp(time), 60)]))) LIMIT 10000;

--> SELECT count() FROM l7_flow_log WHERE time BETWEEN '2023-11-14T17:08:20-05:00' AND now()
-- Metric count() []
-- at most 10000 rows
SELECT count() AS c0 FROM flow_log.`l7_flow_log` WHERE (((time >= toDateTime(1699999700, 'UTC')) AND (time < toDateTime(1700000001, 'UTC'))) AND (duplicate = 0 AND (multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3), 1, 2) = 2) != arrayExists(..., [intDiv(toUnixTimestamp(time), 60), intDiv(toUnixTimestamp(time), 1)]))) LIMIT 10000;

--> SELECT count() FROM application WHERE time > now() - INTERVAL 5 MINUTE
-- Metric count() []
-- at most 10000 rows
SELECT count() AS c0 FROM flow_metrics.`application_map.1s` WHERE ((time >= toDateTime(1699999701, 'UTC')) AND ((multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3), 1, 2) = 2) != arrayExists(..., [intDiv(toUnixTimestamp(time), 60), intDiv(toUnixTimestamp(time), 1)]))) LIMIT 10000;

--> SELECT count() FROM application WHERE time >= today() - 7 AND time < toDateTime('2023-11-14 09:00:00', 'Asia/Tokyo')
-- Metric count() []
-- at most 10000 rows
-- note: dates without an offset are interpreted in time zone Europe/Berlin
SELECT count() AS c0 FROM flow_metrics.`application_map.1m` WHERE (((time >= toDateTime(1699311600, 'UTC')) AND (time < toDateTime(1699920000, 'UTC'))) AND ((multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3), 1, 2) = 2) != arrayExists(..., [intDiv(toUInt32(time + start_second), 3600), intDiv(toUInt32(time + start_second), 60)]))) LIMIT 10000;

--> SELECT min(time), max(time) - min(time), max(start_time) FROM l7_flow_log
-- Metric min(time) [s]
-- Metric max(time) - min(time) [s]
-- Metric max(start_time) [us]
-- at most 10000 rows
SELECT minOrNullIf(toUnixTimestamp(time), 1) AS c0, (maxOrNullIf(toUnixTimestamp(time), 1) - minOrNullIf(toUnixTimestamp(time), 1)) AS c1, maxOrNullIf(toUnixTimestamp64Micro(start_time), 1) AS c2 FROM flow_log.`l7_flow_log` WHERE (duplicate = 0 AND (multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3), 1, 2) = 2) != arrayExists(..., [intDiv(toUnixTimestamp(time), 3600), intDiv(toUnixTimestamp(time), 60)])) LIMIT 10000;

--> SELECT time(time, 60) AS t, count() FROM l7_flow_log GROUP BY t HAVING t >= '2023-11-14 23:10'
-- Time t [s]
-- Metric count() []
-- at most 10000 rows
-- note: dates without an offset are interpreted in time zone Europe/Berlin
SELECT (intDiv(toUnixTimestamp(time), 60) * 60) AS c0, count() AS c1 FROM flow_log.`l7_flow_log` WHERE (duplicate = 0 AND (multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3), 1, 2) = 2) != arrayExists(..., [intDiv(toUnixTimestamp(time), 3600), intDiv(toUnixTimestamp(time), 60)])) GROUP BY (intDiv(toUnixTimestamp(time), 60) * 60) HAVING ((intDiv(toUnixTimestamp(time), 60) * 60) >= 1699999800) LIMIT 10000;

--> SELECT count() FROM l7_flow_log WHERE time > 'some day'
-- refused: invalid timestamp (line 1, column 46); e.g. now() - 300, '2026-01-02 03:04:05', 1700000000 (Unix seconds)

--> SELECT count() FROM l7_flow_log WHERE toDate(time) = '2023-11-14'
-- refused: toDate is not supported in WHERE (line 1, column 39); compare the tag or metric directly, e.g. time >= '2026-01-02', pod ILIKE 'web%'; conditions on aggregates belong in HAVING
