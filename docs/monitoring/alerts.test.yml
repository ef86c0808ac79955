rule_files: [alerts.yml]
evaluation_interval: 5s
tests:
  - name: alerts from the metrics of running nodes
    interval: 5s
    input_series:
      - {series: 'holdfast_serving{job="shop",instance="left"}', values: '1x24 0x48'}
      - {series: 'holdfast_serving{job="shop",instance="right"}', values: '0x72'}
      - {series: 'holdfast_in_sync{job="shop",instance="left"}', values: '1x12 0x60'}
      - {series: 'holdfast_path_heard{job="shop",instance="left",peer="right",path="link"}', values: '0x72'}
      - {series: 'holdfast_port_up{job="shop",instance="left",port="lan",device="eth1"}', values: '0x72'}
      - {series: 'holdfast_port_up{job="shop",instance="right",port="lan",device="eth1"}', values: '1x72'}
      - {series: 'holdfast_port_missed_total{job="shop",instance="left",port="lan",device="eth1"}', values: '0+1x120'}
      - {series: 'holdfast_port_no_buffer_total{job="shop",instance="left",port="lan",device="eth1"}', values: '0x120'}
      - {series: 'holdfast_port_missed_total{job="shop",instance="right",port="lan",device="eth1"}', values: '7x120'}
      - {series: 'holdfast_port_no_buffer_total{job="shop",instance="right",port="lan",device="eth1"}', values: '0x120'}
      - {series: 'holdfast_service_refused_total{job="shop",instance="left",service="web",reason="rate"}', values: '0+1x120'}
      - {series: 'holdfast_service_refused_total{job="shop",instance="right",service="web",reason="rate"}', values: '0x120'}
      - {series: 'holdfast_backend_up{job="shop",instance="left",pool="db",backend="pg1"}', values: '0x72'}
      - {series: 'holdfast_backend_up{job="shop",instance="left",pool="db",backend="pg2"}', values: '1x72'}
      - {series: 'holdfast_backend_up{job="shop",instance="left",pool="api",backend="one"}', values: '0x72'}
      # The backup cannot reach any backend, which does not affect clients.
      - {series: 'holdfast_backend_up{job="shop",instance="right",pool="db",backend="pg2"}', values: '0x72'}
    alert_rule_test:
      - {alertname: HoldfastNobodyServes, eval_time: 3m, exp_alerts: []}
      - alertname: HoldfastNobodyServes
        eval_time: 190s
        exp_alerts:
          - exp_labels: {severity: critical, job: shop}
            exp_annotations:
              summary: Cluster shop has no primary and is not serving clients.
              description: &NobodyServes >-
                Run `holdfast status` on each node to see what it is waiting for. Start any node or voter that is down.
                See failures.md#several-machines.
      - {alertname: HoldfastNotInSync, eval_time: 90s, exp_alerts: []}
      - alertname: HoldfastNotInSync
        eval_time: 130s
        exp_alerts:
          - exp_labels: {severity: warning, job: shop}
            exp_annotations:
              summary: Cluster shop has no in-sync backup. Another failure would drop all connections.
              description: &NotInSync >-
                Start or undrain the backup, or fix the problem reported in its status. Do not restart the primary.
      - alertname: HoldfastPathSilent
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, instance: left, peer: right, path: link}
            exp_annotations:
              summary: Node left is not receiving heartbeats from right on the link path.
              description: >-
                Check the firewall, cable, switch and MTU of that path. If the last path fails too, a pair without a
                witness, etcd or a fence has split brain.
      - alertname: HoldfastNoCarrier
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, instance: left, port: lan, device: eth1}
            exp_annotations:
              summary: 'Node left has no carrier on its lan port (eth1).'
              description: >-
                Check the cable and the switch port.
      - alertname: HoldfastFramesMissed
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, instance: left, port: lan, device: eth1}
            exp_annotations:
              summary: Node left cannot keep up with traffic on its lan port and is dropping frames.
              description: >-
                Add workers in `node.cores`. If the link is the bottleneck, make it faster or use `forward = true`.
      - alertname: HoldfastRefusals
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, service: web, reason: rate}
            exp_annotations:
              summary: 'Service web is refusing connections (limit: rate).'
              description: >-
                Check whether the clients are legitimate, and raise the limit if so. See sizing.md#limits.
      - alertname: HoldfastPoolDown
        eval_time: 90s
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, instance: left, pool: api}
            exp_annotations:
              summary: Pool api has no healthy backend on primary left.
              description: >-
                `holdfast backends` shows why each backend is down. See troubleshooting.md#all-backends-are-down.
      - alertname: HoldfastBackendDown
        eval_time: 90s
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, instance: left, pool: db, backend: pg1}
            exp_annotations:
              summary: Node left reports backend db/pg1 as down.
              description: &BackendDown >-
                Repair the backend. If only one node reports it as down, check the path from that node.
          - exp_labels: {severity: warning, job: shop, instance: left, pool: api, backend: one}
            exp_annotations:
              summary: Node left reports backend api/one as down.
              description: *BackendDown
          - exp_labels: {severity: warning, job: shop, instance: right, pool: db, backend: pg2}
            exp_annotations:
              summary: Node right reports backend db/pg2 as down.
              description: *BackendDown

  - name: dead nodes in two-node and three-node clusters, with any job name
    interval: 1m
    input_series:
      # Node a fails first, and the others follow at ten-minute intervals.
      - {series: 'up{job="shop",instance="a"}', values: '1x9 0x50'}
      - {series: 'up{job="shop",instance="b"}', values: '1x19 0x40'}
      - {series: 'holdfast_serving{job="shop",instance="a"}', values: '1x9 stale'}
      - {series: 'holdfast_serving{job="shop",instance="b"}', values: '0x9 1x9 stale'}
      - {series: 'holdfast_in_sync{job="shop",instance="a"}', values: '1x9 stale'}
      - {series: 'holdfast_in_sync{job="shop",instance="b"}', values: '1x9 0x9 stale'}
      - {series: 'up{job="three",instance="a"}', values: '1x9 0x50'}
      - {series: 'up{job="three",instance="b"}', values: '1x19 0x40'}
      - {series: 'up{job="three",instance="c"}', values: '1x60'}
      - {series: 'holdfast_serving{job="three",instance="a"}', values: '1x9 stale'}
      - {series: 'holdfast_serving{job="three",instance="b"}', values: '0x9 1x9 stale'}
      - {series: 'holdfast_serving{job="three",instance="c"}', values: '0x19 1x10 stale'}
      # These two targets have never been up.
      - {series: 'up{job="new-holdfast",instance="a"}', values: '0x60'}
      - {series: 'up{job="new-holdfast",instance="b"}', values: '0x60'}
      # These targets are not Holdfast nodes.
      - {series: 'up{job="holdfast-disks",instance="a"}', values: '1x60'}
      - {series: 'up{job="printers",instance="a"}', values: '0x60'}
    alert_rule_test:
      - alertname: HoldfastNobodyServes
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: critical, job: new-holdfast}
            exp_annotations:
              summary: Cluster new-holdfast has no primary and is not serving clients.
              description: *NobodyServes
      - alertname: HoldfastNobodyServes
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: critical, job: new-holdfast}
            exp_annotations:
              summary: Cluster new-holdfast has no primary and is not serving clients.
              description: *NobodyServes
          - exp_labels: {severity: critical, job: shop}
            exp_annotations:
              summary: Cluster shop has no primary and is not serving clients.
              description: *NobodyServes
      - alertname: HoldfastNobodyServes
        eval_time: 33m
        exp_alerts:
          - exp_labels: {severity: critical, job: new-holdfast}
            exp_annotations:
              summary: Cluster new-holdfast has no primary and is not serving clients.
              description: *NobodyServes
          - exp_labels: {severity: critical, job: shop}
            exp_annotations:
              summary: Cluster shop has no primary and is not serving clients.
              description: *NobodyServes
          - exp_labels: {severity: critical, job: three}
            exp_annotations:
              summary: Cluster three has no primary and is not serving clients.
              description: *NobodyServes
      - alertname: HoldfastNotInSync
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: new-holdfast}
            exp_annotations:
              summary: Cluster new-holdfast has no in-sync backup. Another failure would drop all connections.
              description: *NotInSync
          - exp_labels: {severity: warning, job: shop}
            exp_annotations:
              summary: Cluster shop has no in-sync backup. Another failure would drop all connections.
              description: *NotInSync
      - alertname: HoldfastNodeDown
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: new-holdfast, instance: a}
            exp_annotations:
              summary: Node a is not responding to scrapes.
              description: &NodeDown >-
                Check the machine and `journalctl -u holdfast`. If the node is running, look for `metrics_failed`.
          - exp_labels: {severity: warning, job: new-holdfast, instance: b}
            exp_annotations:
              summary: Node b is not responding to scrapes.
              description: *NodeDown
          - exp_labels: {severity: warning, job: shop, instance: a}
            exp_annotations:
              summary: Node a is not responding to scrapes.
              description: *NodeDown
          - exp_labels: {severity: warning, job: three, instance: a}
            exp_annotations:
              summary: Node a is not responding to scrapes.
              description: *NodeDown

  - name: a takeover between two scrapes one minute apart is not an outage
    interval: 5s
    input_series:
      - {series: 'holdfast_serving{job="shop",instance="a"}', values: '1 _x11 stale'}
      - {series: 'holdfast_serving{job="shop",instance="b"}', values: '_x11 0 _x11 1'}
    alert_rule_test:
      - {alertname: HoldfastNobodyServes, eval_time: 70s, exp_alerts: []}
      - {alertname: HoldfastNobodyServes, eval_time: 110s, exp_alerts: []}

  # Ten events per second. Node b joins at 5 minutes and becomes primary at 10, a restarts at 15, and b fails at 20. Counters
  # increase only on the primary.
  - name: sums across nodes count each event once, whichever node is primary
    interval: 15s
    input_series:
      - series: 'holdfast_service_refused_total{job="shop",instance="a",service="web",reason="rate"}'
        values: '0+150x40 6000x19 stale 0x17 150+150x40'
      - series: 'holdfast_service_refused_total{job="shop",instance="b",service="web",reason="rate"}'
        values: '_x20 0x20 150+150x38 stale'
    promql_expr_test:
      # The rate is approximate: events after a node's last scrape are lost, and windows end between scrapes.
      - expr: max_over_time((sum(rate(holdfast_service_refused_total[1m])))[25m:5s]) < bool 13
        eval_time: 28m
        exp_samples: [{labels: '{}', value: 1}]
      - expr: min_over_time((sum(rate(holdfast_service_refused_total[1m])))[25m:5s]) > bool 7
        eval_time: 28m
        exp_samples: [{labels: '{}', value: 1}]

  - name: the dashboard shows the primary's values, even after a crash
    interval: 15s
    input_series:
      - {series: 'holdfast_serving{job="shop",instance="a"}', values: '1x8 stale'}
      - {series: 'holdfast_serving{job="shop",instance="b"}', values: '0x9 1x10'}
      - {series: 'holdfast_service_connections{job="shop",instance="a",service="web"}', values: '20x8 stale'}
      - {series: 'holdfast_service_connections{job="shop",instance="b",service="web"}', values: '20x20'}
      - {series: 'holdfast_backend_connections{job="shop",instance="a",pool="db",backend="pg1"}', values: '20x8 stale'}
      - {series: 'holdfast_backend_connections{job="shop",instance="b",pool="db",backend="pg1"}', values: '20x20'}
      - {series: 'holdfast_backend_up{job="shop",instance="a",pool="db",backend="pg1"}', values: '0x8 stale'}
      - {series: 'holdfast_backend_up{job="shop",instance="b",pool="db",backend="pg1"}', values: '1x20'}
    promql_expr_test:
      - expr: sum by (job, service) (max by (job, group, service) (holdfast_group_service_connections)) or max by (job, service) (holdfast_service_connections)
        eval_time: 2m
        exp_samples: [{labels: '{job="shop",service="web"}', value: 20}]
      - expr: sum by (job, service) (max by (job, group, service) (holdfast_group_service_connections)) or max by (job, service) (holdfast_service_connections)
        eval_time: 135s
        exp_samples: [{labels: '{job="shop",service="web"}', value: 20}]
      - expr: sum by (job, service) (max by (job, group, service) (holdfast_group_service_connections)) or max by (job, service) (holdfast_service_connections)
        eval_time: 4m
        exp_samples: [{labels: '{job="shop",service="web"}', value: 20}]
      - expr: sum by (job, pool, backend) (max by (job, group, pool, backend) (holdfast_group_backend_connections)) or max by (job, pool, backend) (holdfast_backend_connections)
        eval_time: 2m
        exp_samples: [{labels: '{job="shop",pool="db",backend="pg1"}', value: 20}]
      - expr: sum by (job, pool, backend) (max by (job, group, pool, backend) (holdfast_group_backend_connections)) or max by (job, pool, backend) (holdfast_backend_connections)
        eval_time: 135s
        exp_samples: [{labels: '{job="shop",pool="db",backend="pg1"}', value: 20}]
      - expr: sum by (job, pool, backend) (max by (job, group, pool, backend) (holdfast_group_backend_connections)) or max by (job, pool, backend) (holdfast_backend_connections)
        eval_time: 4m
        exp_samples: [{labels: '{job="shop",pool="db",backend="pg1"}', value: 20}]
      - expr: max by (job, pool, backend) (holdfast_backend_up and on (job, instance) holdfast_serving == 1) or max by (job, pool, backend) (holdfast_backend_up)
        eval_time: 2m
        exp_samples: [{labels: '{job="shop",pool="db",backend="pg1"}', value: 0}]
      - expr: max by (job, pool, backend) (holdfast_backend_up and on (job, instance) holdfast_serving == 1) or max by (job, pool, backend) (holdfast_backend_up)
        eval_time: 135s
        exp_samples: [{labels: '{job="shop",pool="db",backend="pg1"}', value: 1}]
      - expr: max by (job, pool, backend) (holdfast_backend_up and on (job, instance) holdfast_serving == 1) or max by (job, pool, backend) (holdfast_backend_up)
        eval_time: 4m
        exp_samples: [{labels: '{job="shop",pool="db",backend="pg1"}', value: 1}]
  - name: each group has its own primary
    interval: 5s
    input_series:
      - {series: 'holdfast_group_serving{job="shop",instance="a",group="0"}', values: '1x60'}
      - {series: 'holdfast_group_serving{job="shop",instance="b",group="0"}', values: '0x60'}
      - {series: 'holdfast_group_serving{job="shop",instance="a",group="1"}', values: '0x60'}
      - {series: 'holdfast_group_serving{job="shop",instance="b",group="1"}', values: '1x24 0x36'}
      - {series: 'holdfast_group_in_sync{job="shop",instance="a",group="0"}', values: '1x60'}
      - {series: 'holdfast_group_in_sync{job="shop",instance="b",group="1"}', values: '1x24 0x36'}
      - {series: 'holdfast_group_service_connections{job="shop",instance="a",group="0",service="web"}', values: '5x60'}
      - {series: 'holdfast_group_service_connections{job="shop",instance="b",group="0",service="web"}', values: '5x60'}
      - {series: 'holdfast_group_service_connections{job="shop",instance="c",group="1",service="web"}', values: '7x60'}
    alert_rule_test:
      - {alertname: HoldfastGroupUnserved, eval_time: 2m, exp_alerts: []}
      - alertname: HoldfastGroupUnserved
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, group: "1"}
            exp_annotations:
              summary: Group 1 of cluster shop has no primary.
              description: >-
                Find the group and its reason in `holdfast status`.
      - {alertname: HoldfastGroupNotInSync, eval_time: 2m, exp_alerts: []}
      - alertname: HoldfastGroupNotInSync
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, group: "1"}
            exp_annotations:
              summary: Group 1 of cluster shop has no in-sync backup.
              description: >-
                Wait if the group is joining. Otherwise start or undrain its backup, and do not restart its primary.
    promql_expr_test:
      - expr: sum by (job, service) (max by (job, group, service) (holdfast_group_service_connections)) or max by (job, service) (holdfast_service_connections)
        eval_time: 2m
        exp_samples: [{labels: '{job="shop",service="web"}', value: 12}]
  - name: a replay diverges
    interval: 5s
    input_series:
      - {series: 'holdfast_pool_diverged_total{job="shop",instance="left",pool="files"}', values: '0x12 1x12'}
      - {series: 'holdfast_pool_diverged_total{job="shop",instance="left",pool="media"}', values: '3x25'}
    alert_rule_test:
      - alertname: HoldfastAnswersDiffer
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, pool: files}
            exp_annotations:
              summary: "Backend failover failed: the backends of pool files returned different responses."
              description: >-
                Find the cause in `holdfast backends`, and synchronize content and file times. See
                backend-failover.md#connection-states.
  - name: a standby becomes stale
    interval: 30s
    input_series:
      - {series: 'holdfast_backend_stale{job="shop",instance="left",pool="disk",backend="one"}', values: '0x16'}
      - {series: 'holdfast_backend_stale{job="shop",instance="left",pool="disk",backend="two"}', values: '0 1x15'}
      - {series: 'holdfast_pool_unprotected_connections{job="shop",instance="left",pool="disk"}', values: '0 3x15'}
      - {series: 'holdfast_pool_unprotected_connections{job="shop",instance="left",pool="web"}', values: '0 1 0x14'}
    alert_rule_test:
      - alertname: HoldfastBackendStale
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, pool: disk, backend: two}
            exp_annotations:
              summary: "Backend disk/two has missed writes, so the pool has no standby."
              description: >-
                Resynchronize the backend. See backend-failover.md#stale-backends.
      - {alertname: HoldfastConnectionsUnprotected, eval_time: 2m, exp_alerts: []}
      - alertname: HoldfastConnectionsUnprotected
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, pool: disk}
            exp_annotations:
              summary: Connections to pool disk have no standby and would not survive a backend failure.
              description: >-
                Find the cause in `holdfast conns`. See backend-failover.md#protection-states.
  - name: one node misses the renewal of a certificate
    interval: 1m
    input_series:
      # The old certificate expires 14 days and 10 minutes after the start.
      - {series: 'holdfast_tls_certificate_expiry_timestamp_seconds{job="shop",instance="left",service="web",file="a.pem"}', values: '1210200x5 7776000x15'}
      - {series: 'holdfast_tls_certificate_expiry_timestamp_seconds{job="shop",instance="right",service="web",file="a.pem"}', values: '1210200x20'}
    alert_rule_test:
      - {alertname: HoldfastCertificateExpires, eval_time: 9m, exp_alerts: []}
      - alertname: HoldfastCertificateExpires
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, instance: right, service: web, file: a.pem}
            exp_annotations:
              summary: "Certificate a.pem on node right expires within 14 days, or has expired."
              description: >-
                Renew the certificate, and check that the renewal hook reloads that node. See
                tls.md#renew-a-certificate.
  - name: client CAs and revocation lists expire
    interval: 1m
    input_series:
      - {series: 'holdfast_tls_client_trust_expiry_timestamp_seconds{instance="left",kind="ca",name="CN=x"}', values: '1210200x20'}
      - {series: 'holdfast_tls_client_trust_expiry_timestamp_seconds{instance="left",kind="crl",name="CN=x"}', values: '87000x20'}
    alert_rule_test:
      - {alertname: HoldfastClientCaExpires, eval_time: 9m, exp_alerts: []}
      - alertname: HoldfastClientCaExpires
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, instance: left, kind: ca, name: CN=x}
            exp_annotations:
              summary: "Client CA CN=x on node left expires within 14 days, or has expired."
              description: >-
                Add the renewed CA to `tls_client_ca_file`, or remove the CA if it has no clients. Then reload the node.
      - {alertname: HoldfastCrlExpires, eval_time: 9m, exp_alerts: []}
      - alertname: HoldfastCrlExpires
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, instance: left, kind: crl, name: CN=x}
            exp_annotations:
              summary: "The revocation list of CN=x on node left expires within a day, or has expired."
              description: >-
                Update the list, or lower the threshold if you renew lists on their last day. See tls.md#revocation.
  - name: client certificates are refused
    interval: 1m
    input_series:
      - {series: 'holdfast_tls_clients_held{instance="left"}', values: '0x5 1x5'}
    alert_rule_test:
      - {alertname: HoldfastClientsHeld, eval_time: 6m, exp_alerts: []}
      - alertname: HoldfastClientsHeld
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: critical, instance: left}
            exp_annotations:
              summary: "Node left refuses all client certificates, because it may have missed a revocation."
              description: >-
                Start the node that served last, or confirm this node's lists. See tls.md#revocation.
  - name: a pool is held
    interval: 1m
    input_series:
      - {series: 'holdfast_pool_held{job="shop",instance="left",pool="db"}', values: '0x5 1x5'}
    alert_rule_test:
      - {alertname: HoldfastPoolHeld, eval_time: 6m, exp_alerts: []}
      - alertname: HoldfastPoolHeld
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, pool: db}
            exp_annotations:
              summary: "Pool db serves no client, because the node cannot know which backend has the current data."
              description: >-
                Start the node that served last, or choose a backend. See recovery.md#decisions-about-backends.
  - name: a file differs and a reload has failed
    interval: 1m
    input_series:
      - {series: 'holdfast_file_differs{job="shop",instance="left",node="b"}', values: '0x5 1x25'}
      - {series: 'holdfast_file_differs{job="shop",instance="right",node="b"}', values: '0x5 1x25'}
      - {series: 'holdfast_reload_failed{job="shop",instance="left",node="a"}', values: '0x5 1x25'}
    alert_rule_test:
      - {alertname: HoldfastFilesDiffer, eval_time: 19m, exp_alerts: []}
      - alertname: HoldfastFilesDiffer
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, node: b}
            exp_annotations:
              summary: "The file of node b differs from the configuration that cluster shop runs."
              description: >-
                Finish the change on the other nodes, or update the outdated file. See
                reloading.md#the-newer-configuration-wins.
      - {alertname: HoldfastReloadFailed, eval_time: 5m, exp_alerts: []}
      - alertname: HoldfastReloadFailed
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, node: a}
            exp_annotations:
              summary: "The last reload failed on node a of cluster shop."
              description: >-
                Fix the cause that `holdfast status` shows on that node, and reload it.
  - name: a node is unfit
    interval: 1m
    input_series:
      - {series: 'holdfast_unfit{job="shop",instance="left",node="b",test="forwarding"}', values: '0x5 1x5'}
      - {series: 'holdfast_unfit{job="shop",instance="left",node="b",test="disk"}', values: '0x10'}
    alert_rule_test:
      - {alertname: HoldfastUnfit, eval_time: 5m, exp_alerts: []}
      - alertname: HoldfastUnfit
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, node: b, test: forwarding}
            exp_annotations:
              summary: "Node b of cluster shop fails the forwarding test, and could not serve properly."
              description: >-
                `holdfast status` names the failed test and the likely remedy. See fitness.md.
  - name: a lasting overload alerts, and a burst does not
    interval: 15s
    input_series:
      - {series: 'holdfast_overloaded{job="shop",instance="left",resource="buffers"}', values: '1x12'}
      - {series: 'holdfast_overloaded{job="shop",instance="left",resource="input"}', values: '0x6 1 1 0x4'}
    alert_rule_test:
      - alertname: HoldfastOverloaded
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, instance: left, resource: buffers}
            exp_annotations:
              summary: "Node left of cluster shop is overloaded (buffers), which slows down its busiest service."
              description: >-
                Find the service in `holdfast status`, and add the resource that it lacks. See sizing.md#overload.
  - name: a routed node has withdrawn its routes
    interval: 1m
    input_series:
      - {series: 'holdfast_route_announced{job="shop",instance="left"}', values: '1x5 0x20'}
    alert_rule_test:
      - {alertname: HoldfastRouteWithdrawn, eval_time: 15m, exp_alerts: []}
      - alertname: HoldfastRouteWithdrawn
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, instance: left}
            exp_annotations:
              summary: "The routed node left of cluster shop does not announce the VIPs."
              description: >-
                Run `holdfast status` on that node. It must be fit, in sync and not drained, and must reach every other
                in-sync node.
  - name: alerts for bonds and further networks
    interval: 5s
    input_series:
      - {series: 'holdfast_bond_member_up{job="shop",instance="left",port="lan",device="m0"}', values: '0x24'}
      - {series: 'holdfast_bond_member_up{job="shop",instance="left",port="lan",device="m1"}', values: '1x24'}
      - {series: 'holdfast_network_up{job="shop",instance="left",network="back",port="lan"}', values: '0x24'}
      - {series: 'holdfast_network_up{job="shop",instance="right",network="back",port="lan"}', values: '1x24'}
    alert_rule_test:
      - alertname: HoldfastBondDegraded
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, instance: left, port: lan, device: m0}
            exp_annotations:
              summary: Node left has lost member m0 of its lan bond.
              description: >-
                Check the member's cable, and that its switch port belongs to the bond. See networks.md#bonds.
      - alertname: HoldfastNetworkDown
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, instance: left, network: back, port: lan}
            exp_annotations:
              summary: Node left cannot reach any host on network back.
              description: >-
                Check the cable and the VLANs of the switch port. If all nodes report it, check the hosts of that
                network. See networks.md.

  - name: clients reveal a backend that passes its checks
    interval: 15s
    input_series:
      - {series: 'holdfast_backend_up{job="shop",instance="a",pool="db",backend="pg1"}', values: '1x20'}
      - {series: 'holdfast_backend_failing{job="shop",instance="a",pool="db",backend="pg1"}', values: '1x20'}
      - {series: 'holdfast_backend_up{job="shop",instance="a",pool="db",backend="pg2"}', values: '0x20'}
      - {series: 'holdfast_backend_failing{job="shop",instance="a",pool="db",backend="pg2"}', values: '1x20'}
      - {series: 'holdfast_pool_no_backend_total{job="shop",instance="a",pool="db"}', values: '0 0 1x18'}
      - {series: 'holdfast_pool_no_port_total{job="shop",instance="a",pool="db"}', values: '0x20'}
      - {series: 'holdfast_pool_queue_timeouts_total{job="shop",instance="a",pool="db"}', values: '0x20'}
    alert_rule_test:
      - alertname: HoldfastBackendFailing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, instance: a, pool: db, backend: pg1}
            exp_annotations:
              summary: 'Backend db/pg1 fails real clients, although it is not down.'
              description: >-
                Check the backend's service port, and that it accepts connections from the VIP. See
                health-checks.md#failing-backends.
      - alertname: HoldfastPoolRefusals
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, pool: db}
            exp_annotations:
              summary: 'Pool db has refused clients, because no backend could take them.'
              description: >-
                `holdfast backends` shows the reason and its remedy below the table.
  # At this interval, Prometheus 2 and 3 both compute the rates without rounding errors.
  - name: the dashboard shows rates
    interval: 30s
    input_series:
      - {series: 'holdfast_service_refused_total{job="shop",instance="a",service="web",reason="rate"}', values: '0+300x10'}
      - {series: 'holdfast_backend_failed_total{job="shop",instance="a",pool="db",backend="pg1"}', values: '0+30x10'}
      - {series: 'holdfast_backend_ends_total{job="shop",instance="a",pool="db",backend="pg1",reason="server_reset"}', values: '0+60x10'}
      - {series: 'holdfast_backend_connect_seconds_bucket{job="shop",instance="a",pool="db",backend="pg1",le="1"}', values: '0+0x10'}
      - {series: 'holdfast_backend_connect_seconds_bucket{job="shop",instance="a",pool="db",backend="pg1",le="+Inf"}', values: '0+30x10'}
      - {series: 'holdfast_backend_rtt_seconds_sum{job="shop",instance="a",pool="db",backend="pg1"}', values: '0+30x10'}
      - {series: 'holdfast_backend_rtt_seconds_count{job="shop",instance="a",pool="db",backend="pg1"}', values: '0+120x10'}
      - {series: 'holdfast_backend_retransmissions_total{job="shop",instance="a",pool="db",backend="pg1"}', values: '0+90x10'}
    promql_expr_test:
      - expr: sum by (job, pool, backend) (rate(holdfast_backend_failed_total[1m]))
        eval_time: 2m
        exp_samples: [{labels: '{job="shop",pool="db",backend="pg1"}', value: 1}]
      - expr: sum by (job, pool, backend, reason) (rate(holdfast_backend_ends_total[1m]))
        eval_time: 2m
        exp_samples: [{labels: '{job="shop",pool="db",backend="pg1",reason="server_reset"}', value: 2}]
      - expr: histogram_quantile(0.99, sum by (job, pool, backend, le) (rate(holdfast_backend_connect_seconds_bucket[1m])))
        eval_time: 2m
        exp_samples: [{labels: '{job="shop",pool="db",backend="pg1"}', value: 1}]
      - expr: sum by (job, pool, backend) (rate(holdfast_backend_rtt_seconds_sum[1m])) / sum by (job, pool, backend) (rate(holdfast_backend_rtt_seconds_count[1m]))
        eval_time: 2m
        exp_samples: [{labels: '{job="shop",pool="db",backend="pg1"}', value: 0.25}]
      - expr: sum by (job, pool, backend) (rate(holdfast_backend_retransmissions_total[1m]))
        eval_time: 2m
        exp_samples: [{labels: '{job="shop",pool="db",backend="pg1"}', value: 3}]
      - expr: sum by (job, service, reason) (rate(holdfast_service_refused_total[1m]))
        eval_time: 4m
        exp_samples: [{labels: '{job="shop",service="web",reason="rate"}', value: 10}]
