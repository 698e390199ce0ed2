# Alerting rules for Prometheus. docs/guides/monitoring.md has the scrape job, and
# docs/reference/metrics.md explains each alert.
# An upgrade replaces this file, so copy it before you change a threshold.
groups:
  - name: quorate
    rules:
      - alert: QuorateNotMonitored
        expr: absent(up{job="quorate"} == 1)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Prometheus scrapes no agent.
          description: Check the agent that Prometheus asks, and the token.
      - alert: QuorateDatacenterDown
        # The look back keeps the alert when the targets vanish with the agent that lists them.
        expr: >-
          count by (datacenter) (max_over_time(up{job="quorate"}[1d]))
          unless on (datacenter) up{job="quorate"} == 1
          and on () up{job="quorate"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No agent of the datacenter {{ $labels.datacenter }} gives metrics.
          description: Check its network and hosts, beginning with the agent that Prometheus asks.
      - alert: QuorateAgentDown
        expr: up{job="quorate"} == 0 and on (job) up == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The agent of {{ $labels.instance }} gives no metrics.
          description: Start it, or remove the host. Run 'quorate doctor'.

      - alert: QuorateServiceDown
        # Every server reports the services. One that is cut off must not raise the alert alone.
        expr: max by (datacenter, service) (quorate_service_instances{status!="critical"}) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The service {{ $labels.service }} has no healthy instance in {{ $labels.datacenter }}.
          description: Run 'quorate why {{ $labels.service }}'.
      - alert: QuorateServiceDegraded
        expr: >-
          min by (datacenter, service) (quorate_service_instances{status="critical"}) > 0
          and on (datacenter, service) quorate_service_instances{status!="critical"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} instances of {{ $labels.service }} in {{ $labels.datacenter }} are critical.'
          description: Run 'quorate why {{ $labels.service }}'.
      - alert: QuorateServiceGone
        expr: >-
          max by (datacenter, service) (max_over_time(quorate_service_instances[1h]))
          unless on (datacenter, service) quorate_service_instances
          and on (datacenter) quorate_services_omitted == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The last instance of {{ $labels.service }} has left the catalog of {{ $labels.datacenter }}.
          description: If that was not intended, run 'quorate history {{ $labels.service }}'.
      - alert: QuorateDoctorFinding
        # Failing checks have the alerts above.
        expr: >-
          max by (datacenter, id) (quorate_doctor_findings{severity="fault", id!="check-failing"}
          or quorate_doctor_findings{id=~"agent-token-expiring|disk-low|dns-not-forwarded"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: quorate doctor reports {{ $labels.id }} in {{ $labels.datacenter }}.
          description: Run 'quorate doctor' on a server for the hosts and the repair.

      - alert: QuorateNoLeader
        expr: max by (datacenter) (quorate_store_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The servers of {{ $labels.datacenter }} have no Raft leader, so writes fail.
          description: Start the missing servers. 'quorate doctor' names them.
      - alert: QuorateNoFailureTolerance
        # One or two healthy servers have none either.
        expr: >-
          consul_autopilot_failure_tolerance{job="quorate"} == 0 and consul_autopilot_healthy == 0
          unless consul_server_isLeader == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: One more failed server in {{ $labels.datacenter }} loses the quorum.
          description: Start or replace the failed server. Run 'quorate operator raft list-peers'.
      - alert: QuorateServerUnhealthy
        # Followers repeat the leader's value.
        expr: consul_autopilot_healthy{job="quorate"} == 0 unless consul_server_isLeader == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A server in {{ $labels.datacenter }} is down, lags behind, or has a bad disk.
          description: Run 'quorate doctor'.
      - alert: QuorateLeaderChanges
        expr: sum by (datacenter) (increase(consul_raft_state_leader{job="quorate"}[1h])) > 5
        labels: {severity: warning}
        annotations:
          summary: The servers of {{ $labels.datacenter }} have elected more than 5 leaders in an hour.
          description: Check the network, the CPU time and the disks of the servers.
      - alert: QuorateSlowFollowers
        expr: consul_raft_leader_lastContact{job="quorate", quantile="0.99"} > 500
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The leader {{ $labels.instance }} waits more than 500 ms for a follower.
          description: Check the network and the CPU time of the servers.
      - alert: QuorateSlowWrites
        expr: consul_raft_commitTime{job="quorate", quantile="0.99"} > 300
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The p99 latency of writes at {{ $labels.instance }} is above 300 ms.
          description: If consul_raft_leader_dispatchLog is high as well, the disk is the cause.
      - alert: QuorateSnapshotOld
        # Two of the default intervals.
        expr: time() - quorate_snapshot_last_success > 2 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The server {{ $labels.instance }} has saved and copied no snapshot for two hours.
          description: Look for 'scheduled snapshot failed' in its log.

      - alert: QuorateAclReplicaStale
        expr: quorate_acl_copy_age_seconds > 300 and on (datacenter) quorate_store_has_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The agent of {{ $labels.instance }} reaches no server, and may accept a deleted token.
          description: Check port 8300 of the servers. Run 'quorate doctor'.
      - alert: QuorateCertificateExpires
        # The agent renews it after a third of its lifetime. One that lasts longer than two weeks
        # has a week left.
        expr: >-
          consul_agent_tls_cert_expiry{job="quorate"}
          <= max_over_time(consul_agent_tls_cert_expiry[7d]) / 2
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.instance }} is not renewed, and expires in {{ $value | humanizeDuration }}.
          description: Look for 'no certificate from the cluster' in its log, or replace cert_file.
      - alert: QuorateGossipDegraded
        expr: quorate_degraded > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The agent of {{ $labels.instance }} cannot reach {{ $value }} members over UDP.
          description: Open UDP port 8301 between all hosts. 'quorate doctor' names them.
      - alert: QuorateForeignGossip
        expr: rate(quorate_drop_key_total[10m]) + rate(quorate_drop_cluster_total[10m]) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The agent of {{ $labels.instance }} gets gossip with another key, or of another cluster.
          description: Its log names the sender.
      - alert: QuorateAgentOverloaded
        expr: quorate_awareness > 2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The agent of {{ $labels.instance }} misses the answers to its probes.
          description: Check the CPU time and the network of this host.
      - alert: QuorateOpenFiles
        expr: process_open_fds{job="quorate"} / process_max_fds > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The agent of {{ $labels.instance }} uses more than 80% of its limit of open files.
          description: Find the client that holds the connections, or raise LimitNOFILE.

      - alert: QuorateProxyDown
        expr: quorate_proxy_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The mesh proxy of {{ $labels.instance }} does not listen.
          description: Run 'journalctl -u quorate-proxy' there.
      - alert: QuorateMeshConnectionsFail
        expr: >-
          sum by (datacenter, source, destination)
          (rate(quorate_proxy_failed_total{side="source"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: No instance of {{ $labels.destination }} accepts some connections of {{ $labels.source }}.
          description: Run 'quorate why {{ $labels.destination }}'.
