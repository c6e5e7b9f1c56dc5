# Unit tests for the alerts on problems and lost events: promtool test rules serfling.rules.test.yml
rule_files: [serfling.rules.yml]
tests:
  - name: an alert fires for every kind of loss, and resolves afterward
    interval: 1m
    input_series:
      - {series: 'serfling_problems{instance="a",kind="events-lost"}', values: 0x20 1x4 0x40}
      - {series: 'serfling_problems{instance="a",kind="events-dropped"}', values: 0x20 1x4 0x40}
      - {series: 'serfling_rpc_dropped_total{instance="a"}', values: 0x20 5x40}
    promql_expr_test:
      - {expr: count by (alertname) (ALERTS), eval_time: 20m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 22m
        exp_samples:
          - {labels: '{alertname="SerflingEventsLost"}', value: 2}
          - {labels: '{alertname="SerflingRecordsDropped"}', value: 1}
      - {expr: count by (alertname) (ALERTS), eval_time: 40m, exp_samples: []}

  - name: a lasting problem fires, and a brief one does not
    interval: 1m
    input_series:
      - {series: 'serfling_problems{instance="blocked",kind="tcp-only"}', values: 0x4 3x10}
      - {series: 'serfling_problems{instance="lossy",kind="tcp-only"}', values: 0x7 1 0x7}
      - {series: 'serfling_problems{instance="rekeyed",kind="key-mismatch"}', values: 0x4 1x10}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="SerflingProblem",alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{instance="blocked"}', value: 1}
          - {labels: '{instance="rekeyed"}', value: 1}

  - name: held events are a problem, but not a loss
    interval: 1m
    input_series:
      - {series: 'serfling_problems{instance="a",kind="events-held"}', values: 0x4 1x10}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="SerflingProblem"}', value: 1}

  - name: dropped rumors are not a loss
    interval: 1m
    input_series:
      - {series: 'serfling_gossip_queue_drops_total{instance="a"}', values: 0+100x30}
      - {series: 'serfling_problems{instance="a",kind="events-lost"}', values: 0x30}
    promql_expr_test:
      - {expr: count by (alertname) (ALERTS), eval_time: 30m, exp_samples: []}
