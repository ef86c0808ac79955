# Alert rules for Prometheus. `promtool test rules alerts.test.yml` tries them out.
#
# Each `for` is a minute at least, so that with a scrape interval of a minute no such alert rests on a single answer. If you
# scrape more often, make it shorter: two intervals are enough.
#
# A dead node has no series. So what it had within the last day counts, too, and tells its job apart from others. A job that
# you take away needs a silence for that day.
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
          summary: No node of {{ $labels.job }} serves its clients.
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
          summary: No backup of {{ $labels.job }} is in sync. The next failure ends all connections.
      - alert: HoldfastGroupUnserved
        # With several groups it is normal that several nodes serve. Each group needs one.
        expr: max by (job, group) (holdfast_group_serving) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No node of {{ $labels.job }} serves group {{ $labels.group }}.
      - alert: HoldfastGroupNotInSync
        expr: max by (job, group) (holdfast_group_in_sync) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Group {{ $labels.group }} of {{ $labels.job }} has no backup in sync.
      - alert: HoldfastNodeDown
        expr: |
          up{job=~".*holdfast.*"} == 0
          or (up == 0 and on (job, instance) last_over_time(holdfast_serving[1d]))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer."
      - alert: HoldfastPathSilent
        expr: holdfast_path_heard == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not hear {{ $labels.peer }} on the {{ $labels.path }}."
      - alert: HoldfastNoCarrier
        expr: holdfast_port_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no carrier on its {{ $labels.port }}, {{ $labels.device }}."
      - alert: HoldfastFramesMissed
        expr: rate(holdfast_port_missed_total[5m]) + rate(holdfast_port_no_buffer_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is too slow for what its {{ $labels.port }} receives."
      - alert: HoldfastNothingCanChange
        expr: holdfast_register_answers == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot take over: etcd or the other voters do not answer."
      - alert: HoldfastStalls
        expr: increase(holdfast_own_stalls_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The poll loop of {{ $labels.instance }} loses its core.
      - alert: HoldfastAddressConflict
        expr: holdfast_address_conflicts > 0
        labels: {severity: critical}
        annotations:
          summary: Another host answers for a service address of {{ $labels.instance }}.
      - alert: HoldfastRefusals
        expr: sum by (job, service, reason) (rate(holdfast_service_refused_total[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} refuses clients: limit {{ $labels.reason }}."
      - alert: HoldfastPoolDown
        # What a backup finds costs no client: the alert below tells of it.
        expr: |
          max by (job, instance, pool) (holdfast_backend_up) == 0
          and on (job, instance) holdfast_serving == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} finds no server of {{ $labels.pool }} that serves."
      - alert: HoldfastBackendDown
        expr: holdfast_backend_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} finds {{ $labels.pool }}/{{ $labels.backend }} down."
      - alert: HoldfastAnswersDiffer
        expr: sum by (job, pool) (increase(holdfast_pool_diverged_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "A replay failed: the servers of {{ $labels.pool }} give different answers."
