-- The current time is 2040-01-01 00:00 UTC, which is 01:00 in Berlin. The pod web-1 has two IDs.
INSERT INTO flow_tag.dictionary VALUES
    (13, 1, 'gateway', 0), (13, 2, 'web', 0), (13, 3, 'db', 0),
    (11, 1, 'web-1', 0), (11, 2, 'web-2', 0), (11, 3, 'web-1', 0), (11, 4, 'db-1', 0),
    (42, 1, '/a', 0), (42, 2, '/b', 0), (42, 3, 'query', 0);

-- Six requests, each observed by its client (3) and its server (4). The client's latency is 100 us higher.
INSERT INTO flow_log.l7_flow_log (
    time, start_time, observation_point, l7_type, l7_protocol, auto_service_type_0, auto_service_id_0,
    auto_service_type_1, auto_service_id_1, pod_id_1, endpoint_id, response_code, response_duration, trace_id,
    flow_id, server_key, client_key, req_tcp_seq, server_port, ip_0, request_resource, attributes)
SELECT
    toDateTime(2208988800 - age), fromUnixTimestamp64Micro(toInt64((2208988800 - age) * 1000000 - latency)),
    point, 2, if(server = 2, 20, 60), 13, server - 1, 13, server, pod, endpoint, code,
    latency + if(point = 3, 100, 0), trace, server - 1, server, 5, age, if(server = 2, 80, 3306),
    if(server = 2, '10.0.0.1', '10.0.1.7'), resource, map('rows', toString(intDiv(latency, 100)))
FROM values(
    'age UInt32, server UInt8, pod UInt8, endpoint UInt8, code UInt16, latency UInt32, trace String, resource String',
    (7200, 2, 1, 1, 200, 1000, 't1', '/a?user=ann'),
    (7190, 2, 3, 2, 500, 3000, 't2', '/b?user=bob'),
    (1800, 2, 2, 1, 200, 2000, 't3', '/a?user=ann'),
    (1799, 3, 4, 3, 0, 500, 't3', 'SELECT 1'),
    (1680, 2, 2, 1, 404, 4000, 't4', '/a/x'),
    (1679, 3, 4, 3, 0, 700, 't4', 'SELECT 2'))
ARRAY JOIN [3, 4] AS point;

-- The connections of those requests, and one without any.
INSERT INTO flow_log.l4_flow_log (time, observation_point, flow_id, server_key, client_key, byte_tx, close_type)
SELECT toDateTime(2208988800 - 1600), point, flow, flow + 1, 5, bytes, close
FROM values('flow UInt8, bytes UInt32, close UInt8', (1, 1000, 1), (2, 300, 2), (3, 50, 9))
ARRAY JOIN [1, 2] AS point;

-- In Berlin: 23:30 on October 28, and 00:30 and 23:30 on October 30, which has 25 hours.
INSERT INTO flow_metrics.`application_map.1m` (
    time, observation_point, auto_service_type_1, auto_service_id_1, server_key, client_key, request, response,
    rrt_sum, rrt_count, rrt_max)
SELECT toDateTime(at, 'UTC'), point, 13, 2, 2, 5, requests, requests, 10 * requests, requests, slowest
FROM values(
    'at String, requests UInt32, slowest UInt32',
    ('2039-10-28 21:30:00', 86400, 20), ('2039-10-29 22:30:00', 80000, 90), ('2039-10-30 22:30:00', 100000, 30))
ARRAY JOIN [3, 4] AS point;

-- A target that is up, then down, then gone. The second sample was sent twice, and the last is a stale marker.
INSERT INTO telemetry.series (time, metric_key, series_id, metric) VALUES ('2039-12-31 23:00:00', 1, 1, 'up');

INSERT INTO telemetry.samples (metric_key, series_id, time, value) SETTINGS optimize_on_insert = 0
SELECT 1, 1, toDateTime(2208988800 - age), reinterpretAsFloat64(bits)
FROM values('age UInt8, bits UInt64', (30, 0x3ff0000000000000), (20, 0), (20, 0), (10, 0x7ff0000000000002));

-- The only row of its part, in the middle of a second.
INSERT INTO telemetry.logs (time, body) VALUES ('2039-12-31 23:00:00.5', 'late');
