# Unit tests for the alert rules: promtool test rules serfling.rules.test.yml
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

  - name: an agent that stops reporting fires for up to an hour, and an upgrade does not
    interval: 1m
    input_series:
      - {series: 'serfling_build_info{job="east",instance="dead",version="1"}', values: 1x10 stale}
      - {series: 'serfling_build_info{job="west",instance="upgraded",version="1"}', values: 1x10 stale}
      - {series: 'serfling_build_info{job="west",instance="upgraded",version="2"}', values: _x13 1x70}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 12m, exp_samples: []}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 17m
        exp_samples:
          - {labels: '{alertname="SerflingAgentMissing",instance="dead"}', value: 1}
      - {expr: ALERTS, eval_time: 72m, exp_samples: []}

  - name: views differ in a partition, but not during a rolling restart or between clusters
    interval: 1m
    input_series:
      - {series: 'serfling_members{job="split",instance="a",status="alive"}', values: 4x10}
      - {series: 'serfling_members{job="split",instance="b",status="alive"}', values: 1x10}
      - {series: 'serfling_serf_member_lamport_time{job="split",instance="a"}', values: 7x10}
      - {series: 'serfling_members{job="restarting",instance="c",status="alive"}', values: 30x10}
      - {series: 'serfling_members{job="restarting",instance="d",status="alive"}', values: 29x10}
      - {series: 'serfling_serf_member_lamport_time{job="restarting",instance="c"}', values: 30+4x10}
      - {series: 'serfling_members{job="healthy",instance="e",status="alive"}', values: 2x10}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="SerflingViewsDiffer",job="split"}', value: 1}

  - name: a member with the same name in another cluster does not hide a failure
    interval: 1m
    input_series:
      - {series: 'serfling_member_up{job="east",instance="a",member="db"}', values: 0x5}
      - {series: 'serfling_member_up{job="west",instance="b",member="db"}', values: 1x5}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="SerflingMemberFailed",job="east"}', value: 1}

  - name: an isolated agent does not report the members that the others omit beyond metrics_members_max
    interval: 1m
    input_series:
      - {series: 'serfling_member_up{job="large",instance="a",member="d"}', values: 0x5}
      - {series: 'serfling_member_up{job="large",instance="a",member="a"}', values: 1x5}
      - {series: 'serfling_members{job="large",instance="a",status="alive"}', values: 3x5}
      - {series: 'serfling_members{job="large",instance="a",status="failed"}', values: 1x5}
      - {series: 'serfling_member_up{job="large",instance="b",member="d"}', values: 0x5}
      - {series: 'serfling_member_up{job="large",instance="b",member="a"}', values: 1x5}
      - {series: 'serfling_members{job="large",instance="b",status="alive"}', values: 3x5}
      - {series: 'serfling_members{job="large",instance="b",status="failed"}', values: 1x5}
      - {series: 'serfling_member_up{job="large",instance="c",member="d"}', values: 0x5}
      - {series: 'serfling_member_up{job="large",instance="c",member="a"}', values: 1x5}
      - {series: 'serfling_members{job="large",instance="c",status="alive"}', values: 3x5}
      - {series: 'serfling_members{job="large",instance="c",status="failed"}', values: 1x5}
      - {series: 'serfling_member_up{job="large",instance="d",member="a"}', values: 0x5}
      - {series: 'serfling_member_up{job="large",instance="d",member="b"}', values: 0x5}
      - {series: 'serfling_members{job="large",instance="d",status="alive"}', values: 1x5}
      - {series: 'serfling_members{job="large",instance="d",status="failed"}', values: 3x5}
    promql_expr_test:
      - expr: count by (member) (ALERTS{alertname="SerflingMemberFailed",alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{member="d"}', value: 1}
