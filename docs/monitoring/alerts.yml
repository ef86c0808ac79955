# Prometheus alerting rules. Test them with `promtool test rules alerts.test.yml`.
#
# Every `for` duration is at least one minute, so that a single sample cannot fire the alert at a one-minute scrape interval.
# If you scrape more often, you can reduce it to two scrape intervals.
#
# A dead node exports no series, so the rules also use series from the last 24 hours to identify Holdfast jobs. When you
# remove a job, silence its alerts for 24 hours.
groups:
  - name: holdfast
    rules:
      - alert: HoldfastNobodyServes
        expr: |
          (
            max by (job) (holdfast_serving)
            or max by (job) (last_over_time(holdfast_serving[1d]) * 0)
            or max by (job) (up{job=~".*holdfast.*"})
          ) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.job }} has no primary and is not serving clients.
      - alert: HoldfastNotInSync
        expr: |
          (
            max by (job) (holdfast_in_sync)
            or max by (job) (last_over_time(holdfast_in_sync[1d]) * 0)
            or max by (job) (up{job=~".*holdfast.*"})
          ) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.job }} has no in-sync backup. Another failure would drop all connections.
      - alert: HoldfastGroupUnserved
        # With multiple groups, several nodes can be active at once. Each group needs a primary.
        expr: max by (job, group) (holdfast_group_serving) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Group {{ $labels.group }} of cluster {{ $labels.job }} has no primary.
      - alert: HoldfastGroupNotInSync
        expr: max by (job, group) (holdfast_group_in_sync) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Group {{ $labels.group }} of cluster {{ $labels.job }} has no in-sync backup.
      - alert: HoldfastNodeDown
        expr: |
          up{job=~".*holdfast.*"} == 0
          or (up == 0 and on (job, instance) last_over_time(holdfast_serving[1d]))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} is not responding to scrapes."
      - alert: HoldfastPathSilent
        expr: holdfast_path_heard == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} is not receiving heartbeats from {{ $labels.peer }} on the {{ $labels.path }} path."
      - alert: HoldfastNoCarrier
        expr: holdfast_port_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} has no carrier on its {{ $labels.port }} port ({{ $labels.device }})."
      - alert: HoldfastBondDegraded
        expr: holdfast_bond_member_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} has lost member {{ $labels.device }} of its {{ $labels.port }} bond."
      - alert: HoldfastNetworkDown
        expr: holdfast_network_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} cannot reach any host on network {{ $labels.network }}."
      - alert: HoldfastFramesMissed
        expr: rate(holdfast_port_missed_total[5m]) + rate(holdfast_port_no_buffer_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} cannot keep up with traffic on its {{ $labels.port }} port and is dropping frames."
      - alert: HoldfastNothingCanChange
        expr: holdfast_register_answers == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.instance }} cannot take over: etcd or the other Raft voters are unreachable."
      - alert: HoldfastStalls
        expr: increase(holdfast_own_stalls_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The poll loop on node {{ $labels.instance }} stalled for longer than the detection timeout.
      - alert: HoldfastAddressConflict
        expr: holdfast_address_conflicts > 0
        labels: {severity: critical}
        annotations:
          summary: Another host is using a service address of node {{ $labels.instance }}.
      - alert: HoldfastRefusals
        expr: sum by (job, service, reason) (rate(holdfast_service_refused_total[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Service {{ $labels.service }} is refusing connections (limit: {{ $labels.reason }})."
      - alert: HoldfastPoolDown
        # Failed health checks on a backup do not affect clients. HoldfastBackendDown reports them.
        expr: |
          max by (job, instance, pool) (holdfast_backend_up) == 0
          and on (job, instance) holdfast_serving == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Pool {{ $labels.pool }} has no healthy backend on primary {{ $labels.instance }}."
      - alert: HoldfastPoolRefusals
        expr: |
          sum by (job, pool) (
            increase(holdfast_pool_no_backend_total[5m])
            + increase(holdfast_pool_no_port_total[5m])
            + increase(holdfast_pool_queue_timeouts_total[5m])
          ) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Pool {{ $labels.pool }} has refused clients, because no backend could take them."
      - alert: HoldfastBackendFailing
        expr: holdfast_backend_failing == 1 unless holdfast_backend_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Backend {{ $labels.pool }}/{{ $labels.backend }} fails real clients, although it is not down."
      - alert: HoldfastBackendDown
        expr: holdfast_backend_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} reports backend {{ $labels.pool }}/{{ $labels.backend }} as down."
      - alert: HoldfastBackendStale
        expr: max by (job, pool, backend) (holdfast_backend_stale) == 1
        labels: {severity: critical}
        annotations:
          summary: "Backend {{ $labels.pool }}/{{ $labels.backend }} has missed writes, so the pool has no standby."
      - alert: HoldfastConnectionsUnprotected
        expr: max by (job, pool) (holdfast_pool_unprotected_connections) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Connections to pool {{ $labels.pool }} have no standby and would not survive a backend failure."
      - alert: HoldfastPoolHeld
        expr: max by (job, pool) (holdfast_pool_held) == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Pool {{ $labels.pool }} serves no client, because the node cannot know which backend has the current data."
      - alert: HoldfastAnswersDiffer
        expr: sum by (job, pool) (increase(holdfast_pool_diverged_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Backend failover failed: the backends of pool {{ $labels.pool }} returned different responses."
      - alert: HoldfastUnfit
        expr: max by (job, node, test) (holdfast_unfit) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.node }} of cluster {{ $labels.job }} fails the {{ $labels.test }} test, and could not serve properly.
      - alert: HoldfastOverloaded
        expr: holdfast_overloaded == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} of cluster {{ $labels.job }} is overloaded ({{ $labels.resource }}), which slows down its busiest service."
      - alert: HoldfastRouteWithdrawn
        expr: holdfast_route_announced == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The routed node {{ $labels.instance }} of cluster {{ $labels.job }} does not announce the VIPs.
      - alert: HoldfastFilesDiffer
        expr: max by (job, node) (holdfast_file_differs) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The file of node {{ $labels.node }} differs from the configuration that cluster {{ $labels.job }} runs.
      - alert: HoldfastReloadFailed
        expr: max by (job, node) (holdfast_reload_failed) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The last reload failed on node {{ $labels.node }} of cluster {{ $labels.job }}.
      - alert: HoldfastCertificateExpires
        expr: holdfast_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "Certificate {{ $labels.file }} on node {{ $labels.instance }} expires within 14 days, or has expired."
      - alert: HoldfastClientCaExpires
        expr: holdfast_tls_client_trust_expiry_timestamp_seconds{kind="ca"} - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "Client CA {{ $labels.name }} on node {{ $labels.instance }} expires within 14 days, or has expired."
      - alert: HoldfastCrlExpires
        expr: holdfast_tls_client_trust_expiry_timestamp_seconds{kind="crl"} - time() < 86400
        labels: {severity: warning}
        annotations:
          summary: "The revocation list of {{ $labels.name }} on node {{ $labels.instance }} expires within a day, or has expired."
      - alert: HoldfastClientsHeld
        expr: holdfast_tls_clients_held == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.instance }} refuses all client certificates, because it may have missed a revocation."
