# The rules that every cluster has. A condition must last for longer than its query's window, so that a single
# burst does not fire. Each needs a minimum of traffic, and those that compare with the past need a past.
groups:
  - name: builtin
    interval: 30s
    rules:
      # A closed port soon loses its service's name, so that comes from the responses it once sent. Naming
      # observation_point includes the rows of both sides at once, before their minute has closed.
      # Every host has its own loopback addresses.
      - alert: ServiceDown
        sql: |
          SELECT service, max(attempts) AS value
          FROM (SELECT ip, server_port, if(ip IN ('127.0.0.0/8', '::1'), host_id, 0) AS scope,
                       Sum(syn_count) AS attempts
                FROM network.1s
                WHERE time > now() - 45 AND observation_point >= 0 AND syn_count + synack_count > 0
                GROUP BY ip, server_port, scope HAVING attempts >= 3 AND Sum(synack_count) = 0) refused
          JOIN (SELECT ip, server_port, if(ip IN ('127.0.0.0/8', '::1'), host_id, 0) AS scope,
                       auto_service AS service
                FROM application.1m WHERE time > now() - 21600
                GROUP BY ip, server_port, scope, service HAVING Sum(response) >= 10
                ORDER BY max(time) DESC LIMIT 1 BY ip, server_port, scope) served
            USING (ip, server_port, scope)
          WHERE service != '' AND service NOT IN (
                SELECT auto_service FROM application.1s
                WHERE time > now() - 45 AND observation_point >= 0 AND response > 0 GROUP BY auto_service)
          GROUP BY service ORDER BY value DESC
        for: 1m
        keep_firing_for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.service }} accepts no connections"

      - alert: AgentSilent
        check: agent_silent
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The agent on {{ $labels.host }} has been silent for {{ $value | humanizeDuration }}"

      - alert: IngestionLag
        check: ingestion_lag
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Rows wait {{ $value | humanizeDuration }} on {{ $labels.node }} before they are stored"

      - alert: DiskAlmostFull
        check: disk_almost_full
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanize1024 }}B are free on the data disk of {{ $labels.node }}"

      - alert: CertificateExpiring
        check: certificate_expiring
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.certificate }} of {{ $labels.node }} expires in {{ $value }} days"

      - alert: RuleFailing
        check: rule_failing
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The rule {{ $labels.rule }} cannot be evaluated on {{ $labels.node }}, so it cannot fire"

  # No query here can hang on the store whose failure is to be reported.
  - name: builtin-store
    interval: 10s
    rules:
      - alert: StoreDown
        check: store_down
        for: 20s
        labels: { severity: critical }
        annotations:
          summary: "The store of {{ $labels.node }} has not responded for {{ $value | humanizeDuration }}"

      - alert: StoreDegraded
        check: store_degraded
        for: 30s
        labels: { severity: warning }
        annotations:
          summary: "Store server {{ $labels.server }} is down or lacks rows: see metaflow ctl store list"

      - alert: StoreReplaced
        check: store_replaced
        labels: { severity: critical }
        annotations:
          summary: "A store was replaced ({{ $labels.loss }}): see metaflow ctl loss list"

  # These queries cost more.
  - name: builtin-requests
    interval: 1m
    rules:
      - alert: HighErrorRatio
        sql: |
          SELECT auto_service AS service, (Sum(server_error) + Sum(timeout)) / Sum(request) AS value
          FROM application WHERE time > now() - 60 GROUP BY service
          HAVING value > 0.05 AND Sum(server_error) + Sum(timeout) >= 5 AND service != ''
          ORDER BY value DESC
        for: 2m
        keep_firing_for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.service }} fail"

      - alert: LatencyRegression
        sql: |
          SELECT service, recent / usual AS value
          FROM (SELECT auto_service AS service, Percentile(rrt, 0.95) AS recent FROM application
                WHERE time > now() - 90 GROUP BY service HAVING Sum(response) >= 20) r
          JOIN (SELECT service, median(p95) AS usual
                FROM (SELECT time(time, 300) AS period, auto_service AS service, Percentile(rrt, 0.95) AS p95,
                             UniqExact(time) AS minutes
                      FROM application.1m WHERE time > now() - 3900 AND time < now() - 300
                      GROUP BY period, service HAVING p95 > 0)
                GROUP BY service HAVING sum(minutes) >= 10) u USING (service)
          WHERE recent > 3 * usual AND recent > usual + 100000 AND service != ''
          ORDER BY value DESC
        for: 3m
        keep_firing_for: 1m
        labels: { severity: warning }
        annotations:
          summary: 'The p95 latency of {{ $labels.service }} is {{ printf "%.1f" $value }} times the usual'
