# Unit tests for the alerts on lost events: promtool test rules serfling.rules.test.yml
rule_files: [serfling.rules.yml]
tests:
  - name: an alert fires for every kind of loss, and resolves afterward
    interval: 1m
    input_series:
      - {series: 'serfling_gossip_events_lost_total{instance="a"}', values: 0x20 5x40}
      - {series: 'serfling_handlers_dropped_total{instance="a"}', values: 0x20 5x40}
      - {series: 'serfling_rpc_dropped_total{instance="a"}', values: 0x20 5x40}
    promql_expr_test:
      - {expr: count by (alertname) (ALERTS), eval_time: 20m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 22m
        exp_samples:
          - {labels: '{alertname="SerflingEventsLost"}', value: 1}
          - {labels: '{alertname="SerflingHandlerEventsDropped"}', value: 1}
          - {labels: '{alertname="SerflingRecordsDropped"}', value: 1}
      - {expr: count by (alertname) (ALERTS), eval_time: 40m, exp_samples: []}

  - name: a loss during catch-up fires, although it precedes the first scrape
    interval: 1m
    input_series:
      # A new target, an agent after a long outage, and one that restarts within a scrape interval.
      - {series: 'serfling_gossip_events_lost_total{instance="new"}', values: _x30 5x30}
      - {series: 'serfling_gossip_events_lost_total{instance="outage"}', values: 5x4 _x25 5x30}
      - {series: 'serfling_gossip_events_lost_total{instance="restart"}', values: 9x29 5x30}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="SerflingEventsLost"})
        eval_time: 31m
        exp_samples:
          - {labels: '{instance="new"}', value: 1}
          - {labels: '{instance="outage"}', value: 1}
          - {labels: '{instance="restart"}', value: 1}
      - {expr: count by (alertname) (ALERTS), eval_time: 50m, exp_samples: []}

  - name: dropped rumors are not a loss
    interval: 1m
    input_series:
      - {series: 'serfling_gossip_queue_drops_total{instance="a"}', values: 0+100x30}
      - {series: 'serfling_gossip_events_lost_total{instance="a"}', values: 0x30}
    promql_expr_test:
      - {expr: count by (alertname) (ALERTS), eval_time: 30m, exp_samples: []}
