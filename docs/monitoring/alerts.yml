# Prometheus alerting rules. Test them with `promtool test rules alerts.test.yml`.
#
# Each alert's description has the action, and names pages of the manual, which is in /usr/share/doc/holdfast.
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
          description: >-
            Run `holdfast status` on each node to see what it is waiting for. Start any node or voter that is down. See
            failures.md#several-machines.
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
          description: >-
            Start or undrain the backup, or fix the problem reported in its status. Do not restart the primary.
      - alert: HoldfastGroupUnserved
        # With multiple groups, several nodes can be active at once. Each group needs a primary.
        expr: max by (job, group) (holdfast_group_serving) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Group {{ $labels.group }} of cluster {{ $labels.job }} has no primary.
          description: >-
            Find the group and its reason in `holdfast status`.
      - alert: HoldfastGroupNotInSync
        expr: max by (job, group) (holdfast_group_in_sync) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Group {{ $labels.group }} of cluster {{ $labels.job }} has no in-sync backup.
          description: >-
            Wait if the group is joining. Otherwise start or undrain its backup, and do not restart its primary.
      - alert: HoldfastNodeDown
        expr: |
          up{job=~".*holdfast.*"} == 0
          or (up == 0 and on (job, instance) last_over_time(holdfast_serving[1d]))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} is not responding to scrapes."
          description: >-
            Check the machine and `journalctl -u holdfast`. If the node is running, look for `metrics_failed`.
      - alert: HoldfastPathSilent
        expr: holdfast_path_heard == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} is not receiving heartbeats from {{ $labels.peer }} on the {{ $labels.path }} path."
          description: >-
            Check the firewall, cable, switch and MTU of that path. If the last path fails too, a pair without a
            witness, etcd or a fence has split brain.
      - alert: HoldfastNoCarrier
        expr: holdfast_port_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} has no carrier on its {{ $labels.port }} port ({{ $labels.device }})."
          description: >-
            Check the cable and the switch port.
      - alert: HoldfastBondDegraded
        expr: holdfast_bond_member_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} has lost member {{ $labels.device }} of its {{ $labels.port }} bond."
          description: >-
            Check the member's cable, and that its switch port belongs to the bond. See networks.md#bonds.
      - alert: HoldfastNetworkDown
        expr: holdfast_network_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} cannot reach any host on network {{ $labels.network }}."
          description: >-
            Check the cable and the VLANs of the switch port. If all nodes report it, check the hosts of that network.
            See networks.md.
      - alert: HoldfastFramesMissed
        expr: rate(holdfast_port_missed_total[5m]) + rate(holdfast_port_no_buffer_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} cannot keep up with traffic on its {{ $labels.port }} port and is dropping frames."
          description: >-
            Add workers in `node.cores`. If the link is the bottleneck, make it faster or use `forward = true`.
      - alert: HoldfastNothingCanChange
        expr: holdfast_register_answers == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.instance }} cannot take over: etcd or the other Raft voters are unreachable."
          description: >-
            Restore a majority of the voters, or etcd. No takeover is possible until then.
      - alert: HoldfastStalls
        expr: increase(holdfast_own_stalls_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The poll loop on node {{ $labels.instance }} stalled for longer than the detection timeout.
          description: >-
            Give the workers dedicated cores, and avoid pausing the virtual machine. See sizing.md#cores.
      - alert: HoldfastAddressConflict
        expr: holdfast_address_conflicts > 0
        labels: {severity: critical}
        annotations:
          summary: Another host is using a service address of node {{ $labels.instance }}.
          description: >-
            Remove the VIP from the other host. See troubleshooting.md#another-host-has-the-vip.
      - alert: HoldfastRefusals
        expr: sum by (job, service, reason) (rate(holdfast_service_refused_total[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Service {{ $labels.service }} is refusing connections (limit: {{ $labels.reason }})."
          description: >-
            Check whether the clients are legitimate, and raise the limit if so. See sizing.md#limits.
      - alert: HoldfastPoolDown
        # Failed health checks on a backup do not affect clients. HoldfastBackendDown reports them.
        expr: |
          max by (job, instance, pool) (holdfast_backend_up) == 0
          and on (job, instance) holdfast_serving == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Pool {{ $labels.pool }} has no healthy backend on primary {{ $labels.instance }}."
          description: >-
            `holdfast backends` shows why each backend is down. See troubleshooting.md#all-backends-are-down.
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
          description: >-
            `holdfast backends` shows the reason and its remedy below the table.
      - alert: HoldfastBackendFailing
        expr: holdfast_backend_failing == 1 unless holdfast_backend_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Backend {{ $labels.pool }}/{{ $labels.backend }} fails real clients, although it is not down."
          description: >-
            Check the backend's service port, and that it accepts connections from the VIP. See
            health-checks.md#failing-backends.
      - alert: HoldfastBackendDown
        expr: holdfast_backend_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} reports backend {{ $labels.pool }}/{{ $labels.backend }} as down."
          description: >-
            Repair the backend. If only one node reports it as down, check the path from that node.
      - alert: HoldfastBackendStale
        expr: max by (job, pool, backend) (holdfast_backend_stale) == 1
        labels: {severity: critical}
        annotations:
          summary: "Backend {{ $labels.pool }}/{{ $labels.backend }} has missed writes, so the pool has no standby."
          description: >-
            Resynchronize the backend. See backend-failover.md#stale-backends.
      - alert: HoldfastConnectionsUnprotected
        expr: max by (job, pool) (holdfast_pool_unprotected_connections) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Connections to pool {{ $labels.pool }} have no standby and would not survive a backend failure."
          description: >-
            Find the cause in `holdfast conns`. See backend-failover.md#protection-states.
      - alert: HoldfastPoolHeld
        expr: max by (job, pool) (holdfast_pool_held) == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Pool {{ $labels.pool }} serves no client, because the node cannot know which backend has the current data."
          description: >-
            Start the node that served last, or choose a backend. See recovery.md#decisions-about-backends.
      - alert: HoldfastAnswersDiffer
        expr: sum by (job, pool) (increase(holdfast_pool_diverged_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Backend failover failed: the backends of pool {{ $labels.pool }} returned different responses."
          description: >-
            Find the cause in `holdfast backends`, and synchronize content and file times. See
            backend-failover.md#connection-states.
      - alert: HoldfastUnfit
        expr: max by (job, node, test) (holdfast_unfit) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.node }} of cluster {{ $labels.job }} fails the {{ $labels.test }} test, and could not serve properly.
          description: >-
            `holdfast status` names the failed test and the likely remedy. See fitness.md.
      - alert: HoldfastOverloaded
        expr: holdfast_overloaded == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} of cluster {{ $labels.job }} is overloaded ({{ $labels.resource }}), which slows down its busiest service."
          description: >-
            Find the service in `holdfast status`, and add the resource that it lacks. See sizing.md#overload.
      - alert: HoldfastRouteWithdrawn
        expr: holdfast_route_announced == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The routed node {{ $labels.instance }} of cluster {{ $labels.job }} does not announce the VIPs.
          description: >-
            Run `holdfast status` on that node. It must be fit, in sync and not drained, and must reach every other
            in-sync node.
      - alert: HoldfastFilesDiffer
        expr: max by (job, node) (holdfast_file_differs) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The file of node {{ $labels.node }} differs from the configuration that cluster {{ $labels.job }} runs.
          description: >-
            Finish the change on the other nodes, or update the outdated file. See
            reloading.md#the-newer-configuration-wins.
      - alert: HoldfastReloadFailed
        expr: max by (job, node) (holdfast_reload_failed) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The last reload failed on node {{ $labels.node }} of cluster {{ $labels.job }}.
          description: >-
            Fix the cause that `holdfast status` shows on that node, and reload it.
      - alert: HoldfastCertificateExpires
        expr: holdfast_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "Certificate {{ $labels.file }} on node {{ $labels.instance }} expires within 14 days, or has expired."
          description: >-
            Renew the certificate, and check that the renewal hook reloads that node. See tls.md#renew-a-certificate.
      - alert: HoldfastClientCaExpires
        expr: holdfast_tls_client_trust_expiry_timestamp_seconds{kind="ca"} - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "Client CA {{ $labels.name }} on node {{ $labels.instance }} expires within 14 days, or has expired."
          description: >-
            Add the renewed CA to `tls_client_ca_file`, or remove the CA if it has no clients. Then reload the node.
      - alert: HoldfastCrlExpires
        expr: holdfast_tls_client_trust_expiry_timestamp_seconds{kind="crl"} - time() < 86400
        labels: {severity: warning}
        annotations:
          summary: "The revocation list of {{ $labels.name }} on node {{ $labels.instance }} expires within a day, or has expired."
          description: >-
            Update the list, or lower the threshold if you renew lists on their last day. See tls.md#revocation.
      - alert: HoldfastClientsHeld
        expr: holdfast_tls_clients_held == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.instance }} refuses all client certificates, because it may have missed a revocation."
          description: >-
            Start the node that served last, or confirm this node's lists. See tls.md#revocation.
