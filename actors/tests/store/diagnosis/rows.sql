-- The current time is 2040-01-01 00:00 UTC. The services s1 to s{services} form a tree: sN calls those whose
-- number divided by four is N. In the last minute, the last service is slow, and s2 is dead.
INSERT INTO flow_tag.dictionary
SELECT 13, number, concat('s', toString(number)), 0 FROM numbers(1, {services});

-- One row per second for each side of each call: the client's (3) and the server's (4).
INSERT INTO flow_metrics.`application_map.1s` (
    time, observation_point, auto_service_type_0, auto_service_id_0, auto_service_type_1, auto_service_id_1,
    process_id_1, ip_1, server_port, request, response, server_error, rrt_count, rrt_sum)
WITH
    1 + intDiv(number, 2 * {seconds}) AS service, 1 + intDiv(number, 2) % {seconds} AS age,
    5 + cityHash64(service, age) % 10 AS n,
    has(arrayMap(level -> bitShiftRight(toUInt32({services}), 2 * level), range(8)), service) AS is_slow
SELECT
    toDateTime(2208988800 - age), 3 + number % 2, 13, intDiv(service, 4), 13, service, service,
    toIPv6('::ffff:10.0.0.1'), service, n, n, cityHash64(age, service) % 100 = 0, n,
    n * (1000 * (1 + service % 50) + cityHash64(service, age) % 3000 + if(is_slow AND age < 60, 400000, 0))
FROM numbers(2 * {services} * {seconds})
WHERE service != 2 OR age >= 60
SETTINGS max_block_size = 200000, min_insert_block_size_rows = 200000;

INSERT INTO flow_metrics.`application_map.1m` (
    time, start_second, observation_point, auto_service_type_0, auto_service_id_0, auto_service_type_1,
    auto_service_id_1, process_id_1, ip_1, server_port, request, response, server_error, rrt_count, rrt_sum)
SELECT
    toStartOfMinute(time) AS minute, intDiv(toSecond(time), 20) * 20 AS part, observation_point, 13,
    auto_service_id_0, 13, auto_service_id_1, process_id_1, ip_1, server_port, sum(request), sum(response),
    sum(server_error), sum(rrt_count), sum(rrt_sum)
FROM flow_metrics.`application_map.1s`
GROUP BY minute, part, observation_point, auto_service_id_0, auto_service_id_1, process_id_1, ip_1,
    server_port;

-- Connections to s2 are refused. Without a listener, its address has no name.
INSERT INTO flow_metrics.`network_map.1s` (
    time, observation_point, auto_service_type_1, ip_1, server_port, syn_count, server_reset)
SELECT toDateTime(2208988800 - number), 1, 255, toIPv6('::ffff:10.0.0.1'), 2, 3, 3 FROM numbers(1, 59);

INSERT INTO event.process_event (
    time, event_type, auto_service_type, auto_service_id, process_id, pid, signal, signal_name, duration)
VALUES ('2039-12-31 23:59:00', 'exit', 13, 2, 2, 77, 11, 'SIGSEGV', 900000000);

-- The slow service burns CPU in a new function, and logs a new warning.
INSERT INTO profile.in_process (
    time, auto_service_type, auto_service_id, app_service_id, profile_event_type, profile_location_str,
    profile_value)
SELECT
    toDateTime(2208988800 - 5 * number), 13, {services}, {services}, 'on-cpu',
    if(number < 12, 'main;serve;rank', 'main;serve'), if(number < 12, 5000000, 100000)
FROM numbers(1, 60);

INSERT INTO telemetry.logs (time, auto_service_type, auto_service_id, level, body)
SELECT toDateTime(2208988800 - number), 13, {services}, 4, concat('ranking ', toString(number), ' products')
FROM numbers(1, 50);
