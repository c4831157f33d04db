# promtool test rules maintenance_test.yaml: a host that is out for maintenance raises no alert, unless it is the master.
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: 'b dies, is marked after 10 minutes, and is still dead when the mark ends after an hour'
    interval: 1m
    input_series:
      - { series: 'up{job="kvtierd",instance="b:9476"}', values: '1 0x70' }
      - { series: 'kvtierd_build_info{instance="b:9476",node="b"}', values: '1 stale' }
      - { series: 'kvtierd_peer_age_seconds{instance="a:9476",node="b"}', values: '0+60x70' }
      - { series: 'kvtierd_cluster_maintenance_timestamp_seconds{instance="a:9476",node="b"}', values: '_x10 600x50 stale' }
    promql_expr_test:
      - { expr: 'count(ALERTS{alertstate="firing"})', eval_time: 9m, exp_samples: [{ labels: '{}', value: 2 }] }
      - { expr: 'ALERTS', eval_time: 12m, exp_samples: [] }
      - { expr: 'ALERTS', eval_time: 59m, exp_samples: [] }
      - { expr: 'count(ALERTS{alertstate="firing"})', eval_time: 68m, exp_samples: [{ labels: '{}', value: 2 }] }
  - name: 'units fail on the master a and on b, which are both out, and on the b of another cluster'
    interval: 1m
    input_series:
      - { series: 'kvtierd_build_info{cluster="x",instance="a:9476",node="a"}', values: '1x9' }
      - { series: 'kvtierd_build_info{cluster="x",instance="b:9476",node="b"}', values: '1x9' }
      - { series: 'kvtierd_build_info{cluster="y",instance="yb:9476",node="b"}', values: '1x9' }
      - { series: 'kvtierd_cluster_is_master{cluster="x",instance="a:9476"}', values: '1x9' }
      - { series: 'kvtierd_cluster_is_master{cluster="x",instance="b:9476"}', values: '0x9' }
      - { series: 'kvtierd_cluster_maintenance_timestamp_seconds{cluster="x",instance="a:9476",node="a"}', values: '1x9' }
      - { series: 'kvtierd_cluster_maintenance_timestamp_seconds{cluster="x",instance="a:9476",node="b"}', values: '1x9' }
      - { series: 'kvtierd_unit_state{cluster="x",instance="a:9476",state="failed"}', values: '1x9' }
      - { series: 'kvtierd_unit_state{cluster="x",instance="b:9476",state="failed"}', values: '1x9' }
      - { series: 'kvtierd_unit_state{cluster="y",instance="yb:9476",state="failed"}', values: '1x9' }
    promql_expr_test:
      - expr: 'count by (instance) (ALERTS{alertstate="firing"})'
        eval_time: 8m
        exp_samples: [{ labels: '{instance="a:9476"}', value: 1 }, { labels: '{instance="yb:9476"}', value: 1 }]
