# Tests of packaging/alerts.yml: promtool test rules tests/alerts.yml
# Each one lists all alerts that fire at a time, so it also shows which ones stay silent.
rule_files: [../packaging/alerts.yml]
evaluation_interval: 1m
tests:
  - name: a host is down, and then the agent that Prometheus asks
    interval: 1m
    input_series:
      - series: 'up{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1+0x19 0+0x20
      - series: 'up{job="quorate", datacenter="dc1", instance="c1"}'
        values: 1+0x9 0+0x30
    promql_expr_test:
      - expr: &firing count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 14m
        exp_samples: []
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="QuorateAgentDown", instance="c1"}', value: 1}
      - expr: *firing
        eval_time: 26m
        exp_samples:
          - {labels: '{alertname="QuorateNotMonitored"}', value: 1}
    alert_rule_test:
      - alertname: QuorateAgentDown
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: quorate, datacenter: dc1, instance: c1}
            exp_annotations:
              summary: The agent of c1 gives no metrics.
              description: Start it, or remove the host. Run 'quorate doctor'.

  - name: a client loses the servers, and then they lose their leader
    interval: 1m
    input_series:
      - series: 'up{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1+0x200
      - series: 'quorate_store_has_leader{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1 0 1+0x17 0+0x10
      - series: 'quorate_store_has_leader{job="quorate", datacenter="dc1", instance="c1"}'
        values: 0+0x30
      - series: 'quorate_acl_copy_age_seconds{job="quorate", datacenter="dc1", instance="c1"}'
        values: 0+60x30
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="QuorateAclReplicaStale", instance="c1"}', value: 1}
      - expr: *firing
        eval_time: 22m
        exp_samples:
          - {labels: '{alertname="QuorateNoLeader"}', value: 1}

  - name: a single healthy server
    interval: 1m
    input_series:
      - series: 'up{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1+0x200
      - series: 'consul_autopilot_healthy{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1+0x10
      - series: 'consul_autopilot_failure_tolerance{job="quorate", datacenter="dc1", instance="s1"}'
        values: 0+0x10
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: []

  - name: one of five servers fails, and then another one
    interval: 1m
    input_series:
      - series: 'up{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1+0x200
      - series: 'consul_autopilot_healthy{job="quorate", datacenter="dc1", instance="s1"}'
        values: 0+0x20
      - series: 'consul_autopilot_failure_tolerance{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1+0x9 0+0x10
      - series: 'consul_server_isLeader{job="quorate", datacenter="dc1", instance="s2"}'
        values: 0+0x20
      - series: 'consul_autopilot_healthy{job="quorate", datacenter="dc1", instance="s2"}'
        values: 0+0x20
      - series: 'consul_autopilot_failure_tolerance{job="quorate", datacenter="dc1", instance="s2"}'
        values: 1+0x9 0+0x10
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="QuorateServerUnhealthy", instance="s1"}', value: 1}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="QuorateServerUnhealthy", instance="s1"}', value: 1}
          - {labels: '{alertname="QuorateNoFailureTolerance", instance="s1"}', value: 1}

  - name: elections
    interval: 1m
    input_series:
      - series: 'up{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1+0x200
      - series: 'consul_raft_state_leader{job="quorate", datacenter="dc1", instance="s1"}'
        values: 0+0x9 1+0x59 1+1x10
    promql_expr_test:
      - expr: *firing
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 80m
        exp_samples:
          - {labels: '{alertname="QuorateLeaderChanges"}', value: 1}

  - name: latencies, which are NaN without writes
    interval: 1m
    input_series:
      - series: 'up{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1+0x200
      - series: 'consul_raft_commitTime{job="quorate", datacenter="dc1", instance="s1", quantile="0.99"}'
        values: NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN 299+0x11 301+0x11
      - series: 'consul_raft_leader_lastContact{job="quorate", datacenter="dc1", instance="s1", quantile="0.99"}'
        values: 499+0x23 501+0x11
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples: []
      - expr: *firing
        eval_time: 23m
        exp_samples: []
      - expr: *firing
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="QuorateSlowWrites", instance="s1"}', value: 1}
          - {labels: '{alertname="QuorateSlowFollowers", instance="s1"}', value: 1}

  - name: one server stops saving snapshots
    interval: 1m
    input_series:
      - series: 'up{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1+0x200
      - series: 'quorate_snapshot_last_success{job="quorate", datacenter="dc1", instance="s1"}'
        values: 0+0x140
      - series: 'quorate_snapshot_last_success{job="quorate", datacenter="dc1", instance="s2"}'
        values: 0+0x59 3600+0x59 7200+0x20
    promql_expr_test:
      - expr: *firing
        eval_time: 120m
        exp_samples: []
      - expr: *firing
        eval_time: 140m
        exp_samples:
          - {labels: '{alertname="QuorateSnapshotOld", instance="s1"}', value: 1}

  - name: one certificate of three hours is renewed after each hour, and another one is not
    interval: 1m
    input_series:
      - series: 'up{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1+0x200
      - series: 'consul_agent_tls_cert_expiry{job="quorate", datacenter="dc1", instance="s1"}'
        values: 10800-60x59 10800-60x59
      - series: 'consul_agent_tls_cert_expiry{job="quorate", datacenter="dc1", instance="c1"}'
        values: 10800-60x119
    promql_expr_test:
      - expr: *firing
        eval_time: 85m
        exp_samples: []
      - expr: *firing
        eval_time: 110m
        exp_samples:
          - {labels: '{alertname="QuorateCertificateExpires", instance="c1"}', value: 1}

  - name: gossip recovers on one host, and not on another one
    interval: 1m
    input_series:
      - series: 'up{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1+0x200
      - series: 'quorate_degraded{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1+0x5 0+0x40
      - series: 'quorate_degraded{job="quorate", datacenter="dc1", instance="c1"}'
        values: 1+0x45
      - series: 'quorate_awareness{job="quorate", datacenter="dc1", instance="s1"}'
        values: 8+0x5 1+0x40
      - series: 'quorate_awareness{job="quorate", datacenter="dc1", instance="c1"}'
        values: 3+0x45
      - series: 'quorate_drop_key_total{job="quorate", datacenter="dc1", instance="s1"}'
        values: 0+1x5 5+0x40
      - series: 'quorate_drop_cluster_total{job="quorate", datacenter="dc1", instance="s1"}'
        values: 0+0x45
      - series: 'quorate_drop_key_total{job="quorate", datacenter="dc1", instance="c1"}'
        values: 0+0x45
      - series: 'quorate_drop_cluster_total{job="quorate", datacenter="dc1", instance="c1"}'
        values: 0+1x45
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="QuorateGossipDegraded", instance="c1"}', value: 1}
          - {labels: '{alertname="QuorateAgentOverloaded", instance="c1"}', value: 1}
          - {labels: '{alertname="QuorateForeignGossip", instance="c1"}', value: 1}

  - name: open files
    interval: 1m
    input_series:
      - series: 'up{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1+0x200
      - series: 'process_max_fds{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1000+0x30
      - series: 'process_open_fds{job="quorate", datacenter="dc1", instance="s1"}'
        values: 800+0x14 801+0x15
    promql_expr_test:
      - expr: *firing
        eval_time: 14m
        exp_samples: []
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="QuorateOpenFiles", instance="s1"}', value: 1}

  - name: a proxy restarts and one connection fails, and then both stay broken
    interval: 1m
    input_series:
      - series: 'up{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1+0x200
      - series: 'quorate_proxy_up{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1 0 1+0x17 0+0x20
      - series: 'quorate_proxy_failed_total{job="quorate", datacenter="dc1", instance="c1", source="shop", destination="db", side="source"}'
        values: 0 1+0x18 2+1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples: []
      - expr: *firing
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="QuorateProxyDown", instance="s1"}', value: 1}
          - {labels: '{alertname="QuorateMeshConnectionsFail"}', value: 1}

  - name: a datacenter is lost, and its targets vanish
    interval: 1m
    input_series:
      - series: 'up{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1+0x120
      - series: 'up{job="quorate", datacenter="dc2", instance="b"}'
        values: 1+0x9 0 0 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 60m
        exp_samples:
          - {labels: '{alertname="QuorateDatacenterDown"}', value: 1}

  - name: a service loses one instance, then the other, and is deregistered
    interval: 1m
    input_series:
      - series: 'up{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1+0x120
      - series: 'quorate_services_omitted{datacenter="dc1"}'
        values: 0+0x120
      - series: 'quorate_service_instances{datacenter="dc1", instance="s1", service="web", status="passing"}'
        values: 1+0x19 0+0x9 stale
      - series: 'quorate_service_instances{datacenter="dc1", instance="s1", service="web", status="critical"}'
        values: 1+0x19 2+0x9 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: []
      - expr: *firing
        eval_time: 17m
        exp_samples:
          - {labels: '{alertname="QuorateServiceDegraded"}', value: 1}
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="QuorateServiceDown"}', value: 1}
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="QuorateServiceGone"}', value: 1}
      - expr: *firing
        eval_time: 100m
        exp_samples: []

  - name: only a server that is cut off takes a service for dead
    interval: 1m
    input_series:
      - series: 'up{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1+0x120
      - series: 'quorate_service_instances{datacenter="dc1", instance="s1", service="web", status="passing"}'
        values: 1+0x30
      - series: 'quorate_service_instances{datacenter="dc1", instance="s1", service="web", status="critical"}'
        values: 0+0x30
      - series: 'quorate_service_instances{datacenter="dc1", instance="s2", service="web", status="passing"}'
        values: 0+0x30
      - series: 'quorate_service_instances{datacenter="dc1", instance="s2", service="web", status="critical"}'
        values: 1+0x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples: []

  - name: doctor has a fault, and advice that needs no alert
    interval: 1m
    input_series:
      - series: 'up{job="quorate", datacenter="dc1", instance="s1"}'
        values: 1+0x120
      - series: 'quorate_doctor_findings{datacenter="dc1", id="not-listening", severity="fault"}'
        values: 1+0x9 stale
      - series: 'quorate_doctor_findings{datacenter="dc1", id="no-tls", severity="advice"}'
        values: 1+0x30
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="QuorateDoctorFinding"}', value: 1}
      - expr: *firing
        eval_time: 20m
        exp_samples: []
