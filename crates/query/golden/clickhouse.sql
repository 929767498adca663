--> SELECT pod_1, count() FROM l7_flow_log GROUP BY 1 ORDER BY 2 DESC LIMIT 10
-- Tag pod_1 []
-- Metric count() []
-- at most 10 rows
WITH (... peers) AS s0 SELECT n0 AS c0, sum(a0) AS c1 FROM (WITH (SELECT groupArray(tuple(k0, a0)) FROM (SELECT named(pod_id_1) AS k0, count() AS a0 FROM flow_log.`l7_flow_log` GROUP BY k0)) AS all_groups, (SELECT (groupArray(((kind * 4294967296) + id)), groupArray(shown)) FROM (... names where (kind, id) IN (SELECT arrayJoin([(11, tupleElement(one_group, 1))]) FROM (SELECT arrayJoin(all_groups) AS one_group)))) AS all_names SELECT tupleElement(one_group, 1) AS k0, tupleElement(one_group, 2) AS a0, transform(((11 * 4294967296) + k0), tupleElement(all_names, 1), tupleElement(all_names, 2), '') AS n0 FROM (SELECT arrayJoin(all_groups) AS one_group)) GROUP BY c0 ORDER BY c1 DESC LIMIT 10;

--> SELECT endpoint, response_duration FROM l7_flow_log ORDER BY 2 DESC, 1 LIMIT 10
-- Tag endpoint []
-- Metric response_duration [us]
-- at most 10 rows
SELECT n0 AS c0, k1 AS c1 FROM (WITH (SELECT groupArray(tuple(k0, k1)) FROM (SELECT endpoint_id AS k0, response_duration AS k1 FROM flow_log.`l7_flow_log`)) AS all_groups, (SELECT (groupArray(((kind * 4294967296) + id)), groupArray(shown)) FROM (SELECT kind, id, name AS shown FROM flow_tag.dictionary WHERE (kind, id) IN (SELECT arrayJoin([(42, tupleElement(one_group, 1))]) FROM (SELECT arrayJoin(all_groups) AS one_group)))) AS all_names SELECT tupleElement(one_group, 1) AS k0, tupleElement(one_group, 2) AS k1, transform(((42 * 4294967296) + k0), tupleElement(all_names, 1), tupleElement(all_names, 2), '') AS n0 FROM (SELECT arrayJoin(all_groups) AS one_group)) ORDER BY c1 DESC, c0 LIMIT 10;

--> SELECT pod_1, count() FROM l7_flow_log GROUP BY pod_1 ORDER BY 3
-- refused: column position 3 is out of range (line 1, column 64); positions range from 1 to 2

--> SELECT count() FROM l7_flow_log WHERE request_resource LIKE '%*%' AND pod_1 LIKE 'my_web*'
-- Metric count() []
-- at most 10000 rows
WITH (... peers) AS s0 SELECT count() AS c0 FROM flow_log.`l7_flow_log` WHERE (like(request_resource, '%*%') AND (named(pod_id_1) IN (SELECT id FROM flow_tag.dictionary WHERE ((kind = 11) AND (kind, name) IN (... names where (kind = 11) AND like(name, 'my_web%')))) OR ((named(pod_id_1) = 0) AND like('', 'my_web%')))) LIMIT 10000;

--> SELECT count() FROM l7_flow_log WHERE request_resource LIKE '100\%%' AND endpoint LIKE 'a\_b%' AND trace_id LIKE '\**'
-- Metric count() []
-- at most 10000 rows
SELECT count() AS c0 FROM flow_log.`l7_flow_log` WHERE (like(request_resource, '100\\%%') AND (endpoint_id IN (SELECT id FROM flow_tag.dictionary WHERE ((kind = 42) AND like(name, 'a\\_b%'))) OR ((endpoint_id = 0) AND like('', 'a\\_b%'))) AND like(trace_id, '*%')) LIMIT 10000;

--> SELECT count() FROM l7_flow_log WHERE request_resource REGEXP '^\d+\.x$' AND pod_1 NOT ILIKE 'web%'
-- Metric count() []
-- at most 10000 rows
WITH (... peers) AS s0 SELECT count() AS c0 FROM flow_log.`l7_flow_log` WHERE (match(request_resource, '^\\d+\\.x$') AND NOT (named(pod_id_1) IN (SELECT id FROM flow_tag.dictionary WHERE ((kind = 11) AND (kind, name) IN (... names where (kind = 11) AND ilike(name, 'web%')))) OR ((named(pod_id_1) = 0) AND ilike('', 'web%')))) LIMIT 10000;

--> SELECT count(), count(*), count(1), count(DISTINCT pod_1) FROM l7_flow_log
-- Metric count() []
-- Metric count(*) []
-- Metric count(1) []
-- Metric count(DISTINCT pod_1) []
-- at most 10000 rows
WITH (... peers) AS s0 SELECT sum(a0) AS c0, sum(a0) AS c1, sum(a0) AS c2, uniqExactIf(n0, (k0 AND (a1 > 0))) AS c3 FROM (WITH (SELECT groupArray(tuple(k0, k1, a0, a1)) FROM (SELECT (named(pod_id_1) != 0) AS k0, named(pod_id_1) AS k1, count() AS a0, sum(1) AS a1 FROM flow_log.`l7_flow_log` GROUP BY k0, k1)) AS all_groups, (SELECT (groupArray(((kind * 4294967296) + id)), groupArray(shown)) FROM (... names where (kind, id) IN (SELECT arrayJoin([(11, tupleElement(one_group, 2))]) FROM (SELECT arrayJoin(all_groups) AS one_group)))) AS all_names SELECT tupleElement(one_group, 1) AS k0, tupleElement(one_group, 2) AS k1, tupleElement(one_group, 3) AS a0, tupleElement(one_group, 4) AS a1, transform(((11 * 4294967296) + k1), tupleElement(all_names, 1), tupleElement(all_names, 2), '') AS n0 FROM (SELECT arrayJoin(all_groups) AS one_group)) LIMIT 10000;

--> SELECT DISTINCT pod_1, response_code FROM l7_flow_log ORDER BY pod_1 LIMIT 10
-- Tag pod_1 []
-- Tag response_code []
-- at most 10 rows
WITH (... peers) AS s0 SELECT DISTINCT n0 AS c0, k1 AS c1 FROM (WITH (SELECT groupArray(tuple(k0, k1)) FROM (SELECT DISTINCT named(pod_id_1) AS k0, response_code AS k1 FROM flow_log.`l7_flow_log`)) AS all_groups, (SELECT (groupArray(((kind * 4294967296) + id)), groupArray(shown)) FROM (... names where (kind, id) IN (SELECT arrayJoin([(11, tupleElement(one_group, 1))]) FROM (SELECT arrayJoin(all_groups) AS one_group)))) AS all_names SELECT tupleElement(one_group, 1) AS k0, tupleElement(one_group, 2) AS k1, transform(((11 * 4294967296) + k0), tupleElement(all_names, 1), tupleElement(all_names, 2), '') AS n0 FROM (SELECT arrayJoin(all_groups) AS one_group)) ORDER BY c0 LIMIT 10;

--> SELECT DISTINCT response_code FROM l7_flow_log ORDER BY 1
-- Tag response_code []
-- at most 10000 rows
SELECT DISTINCT response_code AS c0 FROM flow_log.`l7_flow_log` ORDER BY c0 LIMIT 10000;

--> SELECT DISTINCT response_code FROM l7_flow_log ORDER BY pod_1
-- refused: ORDER BY expression is not selected (line 1, column 57); add it to SELECT: with DISTINCT, SLIMIT or filled buckets, only selected columns can be used in ORDER BY

--> SELECT pod_1, count() AS c FROM l7_flow_log GROUP BY pod_1 HAVING pod_1 LIKE 'web%' OR c > 10
-- Tag pod_1 []
-- Metric c []
-- at most 10000 rows
WITH (... peers) AS s0 SELECT n0 AS c0, sum(a0) AS c1 FROM (WITH (SELECT groupArray(tuple(k0, a0)) FROM (SELECT named(pod_id_1) AS k0, count() AS a0 FROM flow_log.`l7_flow_log` GROUP BY k0)) AS all_groups, (SELECT (groupArray(((kind * 4294967296) + id)), groupArray(shown)) FROM (... names where (kind, id) IN (SELECT arrayJoin([(11, tupleElement(one_group, 1))]) FROM (SELECT arrayJoin(all_groups) AS one_group)))) AS all_names SELECT tupleElement(one_group, 1) AS k0, tupleElement(one_group, 2) AS a0, transform(((11 * 4294967296) + k0), tupleElement(all_names, 1), tupleElement(all_names, 2), '') AS n0 FROM (SELECT arrayJoin(all_groups) AS one_group)) GROUP BY c0 HAVING ((like(n0, 'web%') OR like(replaceRegexpOne(n0, ' \\(([^()]|\\([^()]*\\))*\\)$', ''), 'web%')) OR (sum(a0) > 10)) LIMIT 10000;

--> SELECT pod_id_1, count() FROM l7_flow_log GROUP BY pod_id_1 HAVING pod_1 IN ('a', 'b') AND pod_id_1 > 7
-- Tag pod_id_1 []
-- Metric count() []
-- at most 10000 rows
WITH (... peers) AS s0 SELECT k0 AS c0, sum(a0) AS c1 FROM (WITH (SELECT groupArray(tuple(k0, a0)) FROM (SELECT named(pod_id_1) AS k0, count() AS a0 FROM flow_log.`l7_flow_log` GROUP BY k0)) AS all_groups, (SELECT (groupArray(((kind * 4294967296) + id)), groupArray(shown)) FROM (... names where (kind, id) IN (SELECT arrayJoin([(11, tupleElement(one_group, 1))]) FROM (SELECT arrayJoin(all_groups) AS one_group)))) AS all_names SELECT tupleElement(one_group, 1) AS k0, tupleElement(one_group, 2) AS a0, transform(((11 * 4294967296) + k0), tupleElement(all_names, 1), tupleElement(all_names, 2), '') AS n0 FROM (SELECT arrayJoin(all_groups) AS one_group)) GROUP BY c0, n0 HAVING ((n0 IN ('a', 'b') OR replaceRegexpOne(n0, ' \\(([^()]|\\([^()]*\\))*\\)$', '') IN ('a', 'b')) AND (k0 > 7)) LIMIT 10000;

--> SELECT ip_1, Enum(response_status) AS s, count() FROM l7_flow_log GROUP BY ip_1, s HAVING ip_1 = '10.0.0.0/8' AND s != 'normal'
-- Tag ip_1 []
-- Tag s []
-- Metric count() []
-- at most 10000 rows
SELECT if((startsWith(toString(ip_1), '::ffff:') AND isIPv4String(substring(toString(ip_1), 8))), substring(toString(ip_1), 8), toString(ip_1)) AS c0, transform(response_status, [0, 2, 3, 4, 5], ['normal', 'timeout', 'server error', 'client error', 'unknown'], toString(response_status)) AS c1, count() AS c2 FROM flow_log.`l7_flow_log` GROUP BY ip_1, response_status HAVING (((ip_1 >= toIPv6('::ffff:10.0.0.0')) AND (ip_1 <= toIPv6('::ffff:10.255.255.255'))) AND NOT (response_status = 0)) LIMIT 10000;

--> SELECT pod_1, count() FROM l7_flow_log GROUP BY pod_1 HAVING pod_0 = 'a'
-- refused: HAVING expression is not in GROUP BY (line 1, column 62); add it to GROUP BY, or filter rows with WHERE instead

--> SELECT "pod_1" AS "my pod", count() FROM "l7_flow_log" GROUP BY "my pod" HAVING "my pod" = "web"
-- Tag my pod []
-- Metric count() []
-- at most 10000 rows
WITH (... peers) AS s0 SELECT n0 AS c0, sum(a0) AS c1 FROM (WITH (SELECT groupArray(tuple(k0, a0)) FROM (SELECT named(pod_id_1) AS k0, count() AS a0 FROM flow_log.`l7_flow_log` GROUP BY k0)) AS all_groups, (SELECT (groupArray(((kind * 4294967296) + id)), groupArray(shown)) FROM (... names where (kind, id) IN (SELECT arrayJoin([(11, tupleElement(one_group, 1))]) FROM (SELECT arrayJoin(all_groups) AS one_group)))) AS all_names SELECT tupleElement(one_group, 1) AS k0, tupleElement(one_group, 2) AS a0, transform(((11 * 4294967296) + k0), tupleElement(all_names, 1), tupleElement(all_names, 2), '') AS n0 FROM (SELECT arrayJoin(all_groups) AS one_group)) GROUP BY c0 HAVING ((n0 = 'web') OR (replaceRegexpOne(n0, ' \\(([^()]|\\([^()]*\\))*\\)$', '') = 'web')) LIMIT 10000;

--> SELECT count() FROM l7_flow_log WHERE pod_0 = "pod_1"
-- Metric count() []
-- at most 10000 rows
WITH (... peers) AS s0 SELECT count() AS c0 FROM flow_log.`l7_flow_log` WHERE (transform(((11 * 4294967296) + named(pod_id_0)), tupleElement((SELECT tuple(groupArray(k), groupArray(v)) FROM (SELECT ((kind * 4294967296) + id) AS k, shown AS v FROM flow_tag.ids WHERE (kind = 11) AND v != '')), 1), tupleElement((SELECT tuple(groupArray(k), groupArray(v)) FROM (SELECT ((kind * 4294967296) + id) AS k, shown AS v FROM flow_tag.ids WHERE (kind = 11) AND v != '')), 2), '') = transform(((11 * 4294967296) + named(pod_id_1)), tupleElement((SELECT tuple(groupArray(k), groupArray(v)) FROM (SELECT ((kind * 4294967296) + id) AS k, shown AS v FROM flow_tag.ids WHERE (kind = 11) AND v != '')), 1), tupleElement((SELECT tuple(groupArray(k), groupArray(v)) FROM (SELECT ((kind * 4294967296) + id) AS k, shown AS v FROM flow_tag.ids WHERE (kind = 11) AND v != '')), 2), '')) LIMIT 10000;

--> SELECT countIf(response_code >= 500) / count() AS share, avgIf(rrt, pod_1 = 'a') FROM l7_flow_log
-- Metric share []
-- Metric avgIf(rrt, pod_1 = 'a') [us]
-- at most 10000 rows
WITH (SELECT groupArray(id) FROM flow_tag.dictionary WHERE ((kind = 11) AND (kind, name) IN (... names where (kind = 11) AND (name = 'a')))) AS s0, (... peers) AS s1 SELECT (countIf((response_code >= 500)) / nullIf(count(), 0)) AS c0, (sumIf((response_duration * ((1 + toUInt64(sampled_out)))), (named(pod_id_1) IN arrayDistinct(s0))) / nullIf(sumIf(((1 + toUInt64(sampled_out))), ((response_duration > 0) AND (named(pod_id_1) IN arrayDistinct(s0)))), 0)) AS c1 FROM flow_log.`l7_flow_log` LIMIT 10000;

--> SELECT auto_service, sumIf(request, pod = 'a'), maxIf(request, pod = 'a') FROM application GROUP BY ALL
-- Tag auto_service []
-- Metric sumIf(request, pod = 'a') [requests]
-- Metric maxIf(request, pod = 'a') [requests]
-- at most 10000 rows
-- reads rollup.application.1m by instance until 2023-11-14 22:13:00
-- reads flow_metrics.application_map.1s from 2023-11-14 22:13:00 until 2023-11-14 22:13:10
-- note: the last 20 seconds may be missing; add time > now() - 3600 to get the latest data
WITH (SELECT groupArray(id) FROM flow_tag.dictionary WHERE ((kind = 11) AND (kind, name) IN (... names where (kind = 11) AND (name = 'a')))) AS s0, (... peers) AS s1 SELECT multiIf((k0 = 255), if((startsWith(toString(k2), '::ffff:') AND isIPv4String(substring(toString(k2), 8))), substring(toString(k2), 8), toString(k2)), (k0 = 254), 'internet', n0) AS c0, sum(a0) AS c1, arrayReduce('maxOrNull', tupleElement(sumMappedArraysIfMerge(a1), 2)) AS c2 FROM (WITH (SELECT groupArray(tuple(k0, k1, k2, a0, a1)) FROM (SELECT i1 AS k0, i2 AS k1, if((i1 = 255), i3, toIPv6('::')) AS k2, sumIf(i4, (i5 IN arrayDistinct(s0))) AS a0, sumMappedArraysIfState([intDiv(toUnixTimestamp(i0), 60)], [i4], (i5 IN arrayDistinct(s0))) AS a1 FROM (SELECT toStartOfMinute(time) AS i0, auto_service_type_1 AS i1, auto_service_id_1 AS i2, ip_1 AS i3, request AS i4, pod_id_1 AS i5 FROM rollup.`application.1m` WHERE ((level = 4) AND (time >= toDateTime(0, 'UTC') AND time < '2023-11-14 22:13:00') AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 60 AND time >= toDateTime(0, 'UTC') AND time < '2023-11-14 22:13:00' GROUP BY time)) UNION ALL SELECT toStartOfMinute(time) AS i0, named(auto_service_type_1) AS i1, named(auto_service_id_1) AS i2, ip_1 AS i3, request AS i4, named(pod_id_1) AS i5 FROM flow_metrics.`application_map.1s` WHERE ((time >= toDateTime(1699999980, 'UTC') AND time < '2023-11-14 22:13:10' AND (time < '2023-11-14 22:13:10')) AND ((observation_point < 6 AND (sidecar_hop < 3 OR pod_cluster_id_1 = 0) AND (if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) = 2) != ((bitNot(server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4) + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) IN (... open links)) != (server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4 + client_key * 0x9e3779b97f4a7c15 + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2)) IN (... open links))) AND server_key + (client_key = 0) * 8 * agent_id + (l7_protocol = 121) * 4 + toUInt32(client_key + (agent_id * 4 + if(sidecar_hop = 2, 3, multiIf(observation_point = 0 OR relay_server_key != 0, 3, observation_point IN (1, 3, 6), 1, 2))) * 2654435761) * 0x9e3779b97f4a7c15 + least(intDiv(toUnixTimestamp(time), 60), 28333332) * 0xc2b2ae3d27d4eb4f NOT IN (... departures)) OR time >= toDateTime(1699999980, 'UTC') AND time < '2023-11-14 22:13:10' AND span_role != 3 AND observation_point >= 6 AND (1 AND (span_role = 2 OR NOT ((auto_service_type_1, auto_service_id_1, toInt64(intDiv(toUnixTimestamp(time), 60))) IN (... observed services)) AND NOT (if(observation_point = 6, host_id_0, if(auto_service_type_1 = 21 AND server_port != 0, host_id_1, 0)) != 0 AND (if(observation_point = 7, cityHash64(1, host_id_1, toUInt32(0), toInt32(server_port)), cityHash64(0, host_id_0, toUInt32(if(auto_service_type_0 = 21, 0, auto_service_id_0)), toInt32(if(server_port = 0, -l7_protocol, server_port)))), toInt64(intDiv(toUnixTimestamp(time), 60)), 0) IN (... observed ports)) AND NOT (cityHash64(auto_service_type_1, auto_service_id_1, host_id_1, server_port), toInt64(intDiv(toUnixTimestamp(time), 60)), 0) IN (... observed requests))) AND NOT (auto_service_type_1 = 21 AND (span_role = 1 OR span_role = 4 AND host_id_0 = 0 AND host_id_1 = 0) AND (auto_service_id_1, host_id_1, least(toInt64(intDiv(toUnixTimestamp(time), 60)), 28333333)) IN (SELECT toUInt32(server), client, arrayJoin(if(toInt64(intDiv(toUnixTimestamp(time), 60)) >= 28333328, [toInt64(intDiv(toUnixTimestamp(time), 60)), 28333333], [toInt64(intDiv(toUnixTimestamp(time), 60))])) FROM rollup.`departures` WHERE source = 24 AND time >= toDateTime(1699999680, 'UTC') AND time < '2023-11-14 22:13:00' AND (time, generation) IN (SELECT time, max(generation) FROM rollup.`manifest` WHERE width = 60 AND time >= toDateTime(1699999680, 'UTC') AND time < '2023-11-14 22:13:00' GROUP BY time) AND preferred = 2))))) GROUP BY k0, k1, k2)) AS all_groups, (SELECT (groupArray(((kind * 4294967296) + id)), groupArray(shown)) FROM (... names where (kind, id) IN (SELECT arrayJoin([(tupleElement(one_group, 1), tupleElement(one_group, 2))]) FROM (SELECT arrayJoin(all_groups) AS one_group)))) AS all_names SELECT tupleElement(one_group, 1) AS k0, tupleElement(one_group, 2) AS k1, tupleElement(one_group, 3) AS k2, tupleElement(one_group, 4) AS a0, tupleElement(one_group, 5) AS a1, transform(((k0 * 4294967296) + k1), tupleElement(all_names, 1), tupleElement(all_names, 2), '') AS n0 FROM (SELECT arrayJoin(all_groups) AS one_group)) GROUP BY c0 LIMIT 10000;

--> SELECT quantile(0.9)(rrt), median(rrt), topK(3)(pod_1), round(avg(rrt), 2) FROM l7_flow_log
-- Metric quantile(0.9)(rrt) [us]
-- Metric median(rrt) [us]
-- Tag topK(3)(pod_1) []
-- Metric round(avg(rrt), 2) [us]
-- at most 10000 rows
WITH (... peers) AS s0 SELECT quantileExactWeightedOrNullIf(0.900000000001)(response_duration, ((1 + toUInt64(sampled_out))), (response_duration > 0)) AS c0, quantileExactWeightedOrNullIf(0.500000000001)(response_duration, ((1 + toUInt64(sampled_out))), (response_duration > 0)) AS c1, arrayStringConcat(arrayMap((x) -> toString(dictGet('flow_tag.names', 'shown', (toUInt8(11), toUInt64(tupleElement(x, 1))))), topKWeightedIf(3)(tuple(named(pod_id_1)), ((1 + toUInt64(sampled_out))), (named(pod_id_1) != 0))), ',') AS c2, round((sum((response_duration * ((1 + toUInt64(sampled_out))))) / nullIf(sumIf(((1 + toUInt64(sampled_out))), (response_duration > 0)), 0)), 2) AS c3 FROM flow_log.`l7_flow_log` LIMIT 10000;

--> SELECT count() FROM l7_flow_log WHERE response_duration / 1000 > 5 AND l7_protocol = 'http'
-- Metric count() []
-- at most 10000 rows
SELECT count() AS c0 FROM flow_log.`l7_flow_log` WHERE (((response_duration / 1000) > 5) AND (l7_protocol = 20)) LIMIT 10000;

--> SELECT count() FROM l7_flow_log WHERE ip BETWEEN '10.0.0.1' AND '10.0.0.9'
-- Metric count() []
-- at most 10000 rows
SELECT count() AS c0 FROM flow_log.`l7_flow_log` WHERE (((ip_0 >= toIPv6('::ffff:10.0.0.1')) AND (ip_0 <= toIPv6('::ffff:10.0.0.9'))) OR ((ip_1 >= toIPv6('::ffff:10.0.0.1')) AND (ip_1 <= toIPv6('::ffff:10.0.0.9')))) LIMIT 10000;

--> SELECT count() FROM l7_flow_log WHERE lower(pod_1) = 'a'
-- Metric count() []
-- at most 10000 rows
WITH (... peers) AS s0 SELECT count() AS c0 FROM flow_log.`l7_flow_log` WHERE (lower(transform(((11 * 4294967296) + named(pod_id_1)), tupleElement((SELECT tuple(groupArray(k), groupArray(v)) FROM (SELECT ((kind * 4294967296) + id) AS k, shown AS v FROM flow_tag.ids WHERE (kind = 11) AND v != '')), 1), tupleElement((SELECT tuple(groupArray(k), groupArray(v)) FROM (SELECT ((kind * 4294967296) + id) AS k, shown AS v FROM flow_tag.ids WHERE (kind = 11) AND v != '')), 2), '')) = 'a') LIMIT 10000;

--> SHOW TAG pod VALUES FROM application WHERE pod ILIKE 'web%' AND pod NOT IN ('web', 'Web')
-- Tag value []
-- Tag display_name []
-- at most 10000 rows
SELECT min(id) AS c0, name AS c1 FROM (SELECT d.kind AS kind, d.id AS id, if(r.name = '', d.key, r.name) AS name, if(r.name = '', d.key, r.shown) AS shown, r.attributes AS attributes FROM (SELECT kind, id, name AS key FROM flow_tag.dictionary WHERE (kind = 11) AND (kind NOT IN (11, 14) OR term = 0 OR term >= 1963)) AS d LEFT ANY JOIN (SELECT kind, key, name, attributes, multiIf((kind, name) IN (SELECT kind, name FROM flow_tag.shared_names FINAL WHERE resources > details), concat(name, ' (', apart, ')'), (kind, name) IN (SELECT kind, name FROM flow_tag.shared_names FINAL WHERE resources > 1), concat(name, ' (', detail, ')'), name) AS shown FROM (SELECT kind, key, version, name, apart, detail, attributes FROM flow_tag.resources WHERE (kind, key) IN (SELECT kind, key FROM (SELECT kind, id, name AS key FROM flow_tag.dictionary WHERE (kind = 11) AND (kind NOT IN (11, 14) OR term = 0 OR term >= 1963)) WHERE sipHash64(key) + kind NOT IN (SELECT sipHash64(key) + kind FROM flow_tag.resources WHERE (kind = 11) AND version >= 1696032000000)) UNION ALL SELECT kind, key, version, name, apart, detail, attributes FROM flow_tag.resources WHERE (kind = 11) AND version >= 1696032000000) ORDER BY version DESC LIMIT 1 BY kind, key) AS r ON r.kind = d.kind AND r.key = d.key) WHERE ((kind = 11) AND (ilike(name, 'web%') AND NOT (name IN ('web', 'Web')))) GROUP BY c1 ORDER BY c1 LIMIT 10000;

--> SELECT quantileIf(0.9)(rrt, response_code = 500) FROM l7_flow_log
-- Metric quantileIf(0.9)(rrt, response_code = 500) [us]
-- at most 10000 rows
SELECT quantileExactWeightedOrNullIf(0.900000000001)(response_duration, ((1 + toUInt64(sampled_out))), ((response_duration > 0) AND (response_code = 500))) AS c0 FROM flow_log.`l7_flow_log` LIMIT 10000;
