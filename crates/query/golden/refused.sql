--> SELECT auto_service_0, Sum(request) FROM application GROUP BY auto_service_0
-- refused: application has no auto_service_0: it only describes the server side (line 1, column 8); application_map has both sides

--> SELECT Sum(reqest) FROM application
-- refused: application has no tag or metric reqest (line 1, column 12); did you mean request?

--> SELECT Sum(request) FROM aplication
-- refused: unknown table aplication (line 1, column 26); did you mean application?

--> SELECT * FROM application
-- refused: expected column names, found * (line 1, column 8); SHOW TAGS FROM table and SHOW METRICS FROM table list them

--> SELECT Sum(request) FROM file('/etc/passwd')
-- refused: file is not a table (line 1, column 26); table functions are not supported; SHOW TABLES lists the tables

--> SELECT Sum(request) FROM application JOIN network
-- refused: expected the end of the statement, found JOIN (line 1, column 38)

--> SELECT Sum(request) FROM (SELECT 1)
-- refused: expected a table name, found ( (line 1, column 26)

--> SELECT Sum(request) FROM application SETTINGS readonly = 0
-- refused: expected the end of the statement, found SETTINGS (line 1, column 38)

--> SELECT Sum(request) FROM application UNION ALL SELECT 1 FROM network
-- refused: expected the end of the statement, found UNION (line 1, column 38)

--> SELECT sleep(3) FROM application
-- refused: unknown function sleep (line 1, column 8); SHOW METRICS FUNCTIONS lists the functions

--> SELECT request FROM application WHERE rrt > (SELECT 1)
-- refused: a subquery is not supported (line 1, column 46); use names, literals, arithmetic, comparisons and the functions listed by SHOW METRICS FUNCTIONS

--> SELECT pod, Sum(request) FROM application
-- refused: pod is selected but not in GROUP BY (line 1, column 8); add it to GROUP BY, or use Any(pod)

--> SELECT request, Sum(request) FROM application
-- refused: metric request requires an aggregate function (line 1, column 8); e.g. Sum(request), Max(request)

--> SELECT Sum(error_ratio) FROM application
-- refused: error_ratio is a ratio and cannot be summed (line 1, column 8); use Avg(error_ratio)

--> SELECT Sum(pod) FROM application
-- refused: pod is a tag, not a metric (line 1, column 12); SHOW METRICS FROM application lists the metrics

--> SELECT Sum(request) FROM application WHERE ip = 'example.org'
-- refused: invalid IP address (line 1, column 49); e.g. '10.0.0.1', '10.0.0.0/8', 'fd00::/8'

--> SELECT Sum(request) FROM application WHERE Sum(request) > 1
-- refused: Sum is not supported in WHERE (line 1, column 44); compare the tag or metric directly, e.g. time >= '2026-01-02', pod ILIKE 'web%'; conditions on aggregates belong in HAVING

--> SELECT Sum(request) FROM application LIMIT 5000000
-- refused: LIMIT 5000000 OFFSET 0 is too large (line 1, column 44); the maximum is LIMIT 1000000 OFFSET 10000000

--> INSERT INTO application VALUES (1)
-- refused: expected SELECT or SHOW, found INSERT (line 1, column 1); SHOW TABLES lists the tables, SHOW TAGS and SHOW METRICS FROM table their columns

--> SELECT Sum(request) FROM application; SELECT 1
-- refused: expected the end of the statement, found SELECT (line 1, column 39)

--> SELECT 'a
-- refused: Unterminated string literal (line 1, column 8)

--> SELECT Count(row) FROM l7_flow_log WHERE _id LIKE '1-%'
-- refused: invalid row ID (line 1, column 51); compare _id using = or IN with a string returned by SELECT _id

--> SELECT count() FROM l7_flow_log WHERE (rrt > 1) > 0
-- refused: expected a tag or metric (line 1, column 40); combine conditions with AND or OR

--> SELECT process.os FROM application
-- refused: application has no tag or metric process.os (line 1, column 8); did you mean process?

--> SELECT k8s.label.app_0 FROM application
-- refused: application has no pod_0: it only describes the server side (line 1, column 8); application_map has both sides

--> SELECT `k8s.label.` FROM application
-- refused: application has no tag or metric k8s.label. (line 1, column 8); SHOW TAGS FROM application and SHOW METRICS FROM application list the available names

--> SELECT k8s.os FROM application
-- refused: application has no tag or metric k8s.os (line 1, column 8); SHOW TAGS FROM application and SHOW METRICS FROM application list the available names

--> SELECT attribute.db.namespace FROM application
-- refused: application has no tag or metric attribute.db.namespace (line 1, column 8); SHOW TAGS FROM application and SHOW METRICS FROM application list the available names

--> SELECT attribute.http.request.header.x-tenant FROM l7_flow_log
-- refused: l7_flow_log has no tag or metric tenant (line 1, column 40); quote names that contain - with backticks: `attribute.http.request.header.x-tenant`

--> SELECT endpoint FROM l7_flow_log WHERE attribute.http.request.header.x-tenant = 'alpha'
-- refused: arithmetic requires a numeric operand (line 1, column 40); quote names that contain - with backticks: `attribute.http.request.header.x-tenant`

--> SHOW TAG k8s.label.my-app VALUES FROM application
-- refused: expected VALUES, found - (line 1, column 22); quote names that contain - with backticks: `k8s.label.my-app`

--> SELECT pod
-- refused: expected FROM, found the end of the query (line 1, column 11)
