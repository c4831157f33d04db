# promtool test rules alerts_test.yaml: every alert fires when it should, and not before.
# The descriptions are copied from the rules: UPDATE_GOLDENS=1 pytest tests/unit/packaging/test_metrics_page.py
rule_files: [alerts.yaml]
evaluation_interval: 15s
tests:
  - name: 'KvtierdDown'
    external_labels: { kvtierd_docs: 'https://docs.example.com/kvtierd' }
    interval: 15s
    input_series:
      - { series: 'up{job="kvtierd",instance="a:9476"}', values: '1x8 0x40' }
    alert_rule_test:
      - { eval_time: 1m, alertname: KvtierdDown, exp_alerts: [] }
      - { eval_time: 3m, alertname: KvtierdDown, exp_alerts: [] }
      - eval_time: 5m
        alertname: KvtierdDown
        exp_alerts:
          - exp_labels: { instance: 'a:9476', job: 'kvtierd', severity: 'critical' }
            exp_annotations:
              summary: 'kvtierd''s exporter on a:9476 does not answer'
              description: "The exporter does not answer. Units keep running, but nothing is restarted or decided. Read `journalctl -u kvtierd -n 50`; `systemctl start kvtierd` adopts the units. If kvtierd runs, check `[observe] exporter` and its certificates. For planned work, run `kvtierctl maintenance begin NODE` on another node."
              runbook_url: https://docs.example.com/kvtierd/metrics.md#kvtierddown
  - name: 'KvtierdPictureOld'
    interval: 15s
    input_series:
      - { series: 'kvtierd_picture_age_seconds{instance="a:9476"}', values: '1x8 40+0x40' }
    alert_rule_test:
      - { eval_time: 1m, alertname: KvtierdPictureOld, exp_alerts: [] }
      - { eval_time: 2m30s, alertname: KvtierdPictureOld, exp_alerts: [] }
      - eval_time: 5m
        alertname: KvtierdPictureOld
        exp_alerts:
          - exp_labels: { instance: 'a:9476', severity: 'warning' }
            exp_annotations:
              summary: 'kvtierd on a:9476 has not looked at its sources for 40s'
              description: "kvtierd has taken no snapshot of its sources for 30 s: the daemon hangs or the host is overloaded. Check the load; `systemctl restart kvtierd` stops no unit."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdpictureold
  - name: 'KvtierdProblems'
    interval: 15s
    input_series:
      - { series: 'kvtierd_problems{instance="a:9476"}', values: '0x8 2x200' }
    alert_rule_test:
      - { eval_time: 1m, alertname: KvtierdProblems, exp_alerts: [] }
      - { eval_time: 10m, alertname: KvtierdProblems, exp_alerts: [] }
      - eval_time: 20m
        alertname: KvtierdProblems
        exp_alerts:
          - exp_labels: { instance: 'a:9476', severity: 'warning' }
            exp_annotations:
              summary: 'a:9476 has 2 problems; kvtierctl status names them'
              description: "A problem has lasted 15 minutes. `kvtierctl status` lists problems, worst first."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdproblems
  - name: 'KvtierdPaused'
    interval: 15s
    input_series:
      - { series: 'kvtierd_paused{instance="a:9476"}', values: '0x8 1x2000' }
    alert_rule_test:
      - { eval_time: 1m, alertname: KvtierdPaused, exp_alerts: [] }
      - { eval_time: 3h, alertname: KvtierdPaused, exp_alerts: [] }
      - eval_time: 4h5m
        alertname: KvtierdPaused
        exp_alerts:
          - exp_labels: { instance: 'a:9476', severity: 'warning' }
            exp_annotations:
              summary: 'a:9476 has been paused for hours: nothing acts on its own there'
              description: "The node has been paused for 4 hours and takes no policy actions. Run `kvtierctl resume`."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdpaused
  - name: 'KvtierdSeriesLeftOut'
    interval: 15s
    input_series:
      - { series: 'kvtierd_exporter_left_out{instance="a:9476"}', values: '0x8 5x400' }
    alert_rule_test:
      - { eval_time: 1m, alertname: KvtierdSeriesLeftOut, exp_alerts: [] }
      - { eval_time: 30m, alertname: KvtierdSeriesLeftOut, exp_alerts: [] }
      - eval_time: 65m
        alertname: KvtierdSeriesLeftOut
        exp_alerts:
          - exp_labels: { instance: 'a:9476', severity: 'info' }
            exp_annotations:
              summary: 'the exporter on a:9476 leaves out 5 units, segments or the like'
              description: "The node has more units, segments or the like than the exporter shows (metrics.md#limits). Nothing is broken, but sums over the affected series are too small."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdseriesleftout
  - name: 'KvtierdValuesFlagged'
    interval: 15s
    input_series:
      - { series: 'kvtierd_engine_flagged_values_total{instance="a:9476",engine="kvtier-engine-e"}', values: '0x40 0+1x60' }
      - { series: 'kvtierd_pool_flagged_values_total{instance="a:9476"}', values: '3x100' }
    alert_rule_test:
      - { eval_time: 9m, alertname: KvtierdValuesFlagged, exp_alerts: [] }
      - { eval_time: 14m, alertname: KvtierdValuesFlagged, exp_alerts: [] }
      - eval_time: 20m
        alertname: KvtierdValuesFlagged
        exp_alerts:
          - exp_labels: { instance: 'a:9476', engine: 'kvtier-engine-e', severity: 'info' }
            exp_annotations:
              summary: 'a:9476: kvtier-engine-e says values that cannot be'
              description: "Implausible values were dropped; the status page names them. Look for another service on the port, a proxy or a new engine version."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdvaluesflagged
  - name: 'KvtierdUnitFailed'
    interval: 15s
    input_series:
      - { series: 'kvtierd_unit_state{instance="a:9476",unit="kvtier-engine-e",kind="engine",state="failed"}', values: '0x8 1x40' }
      - { series: 'kvtierd_unit_state{instance="a:9476",unit="kvtier-engine-e",kind="engine",state="ready"}', values: '1x8 0x40' }
    alert_rule_test:
      - { eval_time: 1m, alertname: KvtierdUnitFailed, exp_alerts: [] }
      - { eval_time: 2m30s, alertname: KvtierdUnitFailed, exp_alerts: [] }
      - eval_time: 4m
        alertname: KvtierdUnitFailed
        exp_alerts:
          - exp_labels: { instance: 'a:9476', unit: 'kvtier-engine-e', kind: 'engine', state: 'failed', severity: 'critical' }
            exp_annotations:
              summary: 'kvtier-engine-e on a:9476 has failed and is not started again'
              description: "A unit will not be restarted. Find the cause with `kvtierctl status` and `kvtierctl logs UNIT`, then run `kvtierctl start UNIT`."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdunitfailed
  - name: 'KvtierdUnitRestarts'
    interval: 15s
    input_series:
      - { series: 'kvtierd_unit_restarts_total{instance="a:9476",unit="kvtier-engine-e",kind="engine"}', values: '1x60 1+1x20' }
    alert_rule_test:
      - { eval_time: 14m, alertname: KvtierdUnitRestarts, exp_alerts: [] }
      - eval_time: 20m
        alertname: KvtierdUnitRestarts
        exp_alerts:
          - exp_labels: { instance: 'a:9476', unit: 'kvtier-engine-e', kind: 'engine', severity: 'warning' }
            exp_annotations:
              summary: 'kvtier-engine-e on a:9476 restarts again and again'
              description: "A unit was restarted more than 3 times in 30 minutes, often for lack of memory. See `kvtierctl events`, `kvtierctl logs UNIT` and `dmesg`."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdunitrestarts
  - name: 'KvtierdTierDown'
    interval: 15s
    input_series:
      - { series: 'kvtierd_tier_state{instance="a:9476",state="joinable"}', values: '1x8 0x60' }
    alert_rule_test:
      - { eval_time: 1m, alertname: KvtierdTierDown, exp_alerts: [] }
      - { eval_time: 4m, alertname: KvtierdTierDown, exp_alerts: [] }
      - eval_time: 8m
        alertname: KvtierdTierDown
        exp_alerts:
          - exp_labels: { instance: 'a:9476', state: 'joinable', severity: 'critical' }
            exp_annotations:
              summary: 'the pool is no tier on a:9476; engines compute everything'
              description: "The pool accepts no clients, so engines recompute. `kvtierctl status` says what is missing, and recovery.md explains the pool's states."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdtierdown
  - name: 'KvtierdMetaServiceHung'
    interval: 15s
    input_series:
      - { series: 'kvtierd_pool_hung_seconds{instance="a:9476"}', values: '0x8 0+15x8' }
    alert_rule_test:
      - { eval_time: 2m30s, alertname: KvtierdMetaServiceHung, exp_alerts: [] }
      - { eval_time: 2m45s, alertname: KvtierdMetaServiceHung, exp_alerts: [] }
      - eval_time: 3m30s
        alertname: KvtierdMetaServiceHung
        exp_alerts:
          - exp_labels: { instance: 'a:9476', severity: 'critical' }
            exp_annotations:
              summary: 'the MetaService on a:9476 has not answered for 1m 15s'
              description: "The MetaService does not answer. If kvtierd does not restart it, run `kvtierctl restart meta`. An unclean stop can purge the pool."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdmetaservicehung
  - name: 'KvtierdPoolMetricsUnread'
    interval: 15s
    input_series:
      - { series: 'kvtierd_pool_metrics_up{instance="a:9476"}', values: '1x8 0x60' }
    alert_rule_test:
      - { eval_time: 1m, alertname: KvtierdPoolMetricsUnread, exp_alerts: [] }
      - { eval_time: 4m, alertname: KvtierdPoolMetricsUnread, exp_alerts: [] }
      - eval_time: 8m
        alertname: KvtierdPoolMetricsUnread
        exp_alerts:
          - exp_labels: { instance: 'a:9476', severity: 'warning' }
            exp_annotations:
              summary: 'the MetaService''s metrics on a:9476 cannot be read; evictions are not seen'
              description: "The MetaService's `/metrics` is unreadable, so the policy's rules see no evictions or failed allocations. Check whether another process has taken `[meta] metrics_port`."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdpoolmetricsunread
  - name: 'KvtierdDrainLasts'
    interval: 15s
    input_series:
      - { series: 'kvtierd_tier_draining_seconds{instance="a:9476"}', values: '0x40 15+15x60' }
    alert_rule_test:
      - { eval_time: 11m, alertname: KvtierdDrainLasts, exp_alerts: [] }
      - eval_time: 13m
        alertname: KvtierdDrainLasts
        exp_alerts:
          - exp_labels: { instance: 'a:9476', severity: 'warning' }
            exp_annotations:
              summary: 'all lookups through the endpoint of a:9476 miss, because a drain does not end'
              description: "A drain has lasted 2 minutes, so engines recompute. `kvtierctl status` on each node names the action that it drains for. If none does, run `kvtierctl restart endpoint`."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierddrainlasts
  - name: 'KvtierdGateOff'
    interval: 15s
    input_series:
      - { series: 'kvtierd_tier_gate_failed{instance="a:9476"}', values: '0x40 1x60' }
    alert_rule_test:
      - { eval_time: 11m, alertname: KvtierdGateOff, exp_alerts: [] }
      - eval_time: 12m
        alertname: KvtierdGateOff
        exp_alerts:
          - exp_labels: { instance: 'a:9476', severity: 'warning' }
            exp_annotations:
              summary: 'the reuse gate on a:9476 has turned itself off; a crash would empty the pool'
              description: "Saves kept the gate's thread full, or it met a message that it cannot read. The pool works, but a crash of the MetaService purges it. `kvtierctl status` has the reason and the remedy. Only `kvtierctl restart endpoint` turns the gate on again."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdgateoff
  - name: 'KvtierdSavesRefused'
    interval: 15s
    input_series:
      - { series: 'kvtierd_tier_refused_saves_total{instance="a:9476"}', values: '0x4 3x55 4+1x60' }
    alert_rule_test:
      - { eval_time: 2m, alertname: KvtierdSavesRefused, exp_alerts: [] }
      - { eval_time: 7m, alertname: KvtierdSavesRefused, exp_alerts: [] }
      - eval_time: 22m
        alertname: KvtierdSavesRefused
        exp_alerts:
          - exp_labels: { instance: 'a:9476', severity: 'warning' }
            exp_annotations:
              summary: 'the reuse gate on a:9476 keeps refusing saves'
              description: "A provider or its endpoint does not answer the gate in time, so saves into its memory fail. No request fails for that. Look for a frozen or overloaded one with `kvtierctl status --cluster`."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdsavesrefused
  - name: 'KvtierdCopiesFail'
    interval: 15s
    input_series:
      - { series: 'kvtierd_tier_copies_failing{instance="a:9476"}', values: '0x8 1x2 0x8 1x20' }
    alert_rule_test:
      - { eval_time: 6m, alertname: KvtierdCopiesFail, exp_alerts: [] }
      - eval_time: 7m
        alertname: KvtierdCopiesFail
        exp_alerts:
          - exp_labels: { instance: 'a:9476', severity: 'critical' }
            exp_annotations:
              summary: 'saves or loads between the clients on a:9476 and the pool keep failing'
              description: "Lookups still hit, but the blocks do not arrive. One card without a link can fail nearly all copies, also after the link is back. Check the links with `kvtierctl doctor --only network`. `kvtierctl status` then says what to restart. A purge does not help."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdcopiesfail
  - name: 'KvtierdAllocationsFail'
    interval: 15s
    input_series:
      - { series: 'kvtierd_pool_failed_allocations_total{instance="a:9476"}', values: '0x40 0+10x60' }
      - { series: 'kvtierd_pool_allocations_total{instance="a:9476"}', values: '0+100x100' }
    alert_rule_test:
      - { eval_time: 10m, alertname: KvtierdAllocationsFail, exp_alerts: [] }
      - { eval_time: 13m, alertname: KvtierdAllocationsFail, exp_alerts: [] }
      - eval_time: 20m
        alertname: KvtierdAllocationsFail
        exp_alerts:
          - exp_labels: { instance: 'a:9476', severity: 'warning' }
            exp_annotations:
              summary: 'more than one allocation in a hundred finds no room in the pool of a:9476'
              description: "Over 1 % of puts find no room. Lower `evict_high` and `evict_low`, so that eviction makes room sooner, or enlarge the pool. While the MetaService's log cannot be read, puts of keys that exist count as failures too."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdallocationsfail
  - name: 'KvtierdPoolTooSmall'
    interval: 15s
    input_series:
      - { series: 'kvtierd_pool_turnovers_per_hour{instance="a:9476",window="5m"}', values: '4x200' }
      - { series: 'kvtierd_tier_hit_ratio{instance="a:9476",tier="L3",window="5m"}', values: '0.8x40 0.3x160' }
      - { series: 'kvtierd_tier_hit_ratio{instance="a:9476",tier="L3",window="1h"}', values: '0.8x200' }
    alert_rule_test:
      - { eval_time: 9m, alertname: KvtierdPoolTooSmall, exp_alerts: [] }
      - { eval_time: 20m, alertname: KvtierdPoolTooSmall, exp_alerts: [] }
      - eval_time: 30m
        alertname: KvtierdPoolTooSmall
        exp_alerts:
          - exp_labels: { instance: 'a:9476', window: '5m', severity: 'warning' }
            exp_annotations:
              summary: 'the pool of a:9476 is evicted 4 times an hour while its hit rate falls'
              description: "The pool turns over more than once an hour, and the hit rate of all its engines is a fifth below that of the last hour. `kvtierctl why` predicts the gain. Raise `[pool] dram`, or set `dram_max`, where `kvtierd_host_room_bytes` shows room (with SSDs: add disk space), or route requests with the same prefixes to the same cluster."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdpooltoosmall
  - name: 'KvtierdPoolTooSmall, with the engines on other nodes'
    interval: 1m
    # In cluster y only the few hits of the master's own engine fall.
    input_series:
      - { series: 'kvtierd_pool_turnovers_per_hour{cluster="x",instance="a:9476",window="5m"}', values: '4x91' }
      - { series: 'kvtierd_cluster_is_master{cluster="x",instance="a:9476"}', values: '1x91' }
      - { series: 'kvtierd_cluster_is_master{cluster="x",instance="b:9476"}', values: '0x91' }
      - { series: 'kvtierd_engine_query_tokens_total{cluster="x",instance="b:9476",engine="e",tier="L3"}', values: '0+1000x91' }
      - { series: 'kvtierd_engine_hit_tokens_total{cluster="x",instance="b:9476",engine="e",tier="L3"}', values: '0+800x60 48300+300x30' }
      - { series: 'kvtierd_pool_turnovers_per_hour{cluster="y",instance="a:9476",window="5m"}', values: '4x91' }
      - { series: 'kvtierd_cluster_is_master{cluster="y",instance="a:9476"}', values: '1x91' }
      - { series: 'kvtierd_cluster_is_master{cluster="y",instance="b:9476"}', values: '0x91' }
      - { series: 'kvtierd_engine_query_tokens_total{cluster="y",instance="b:9476",engine="e",tier="L3"}', values: '0+1000x91' }
      - { series: 'kvtierd_engine_hit_tokens_total{cluster="y",instance="b:9476",engine="e",tier="L3"}', values: '0+800x91' }
      - { series: 'kvtierd_tier_hit_ratio{cluster="y",instance="a:9476",tier="L3",window="5m"}', values: '0.3x91' }
      - { series: 'kvtierd_tier_hit_ratio{cluster="y",instance="a:9476",tier="L3",window="1h"}', values: '0.8x91' }
    alert_rule_test:
      - { eval_time: 70m, alertname: KvtierdPoolTooSmall, exp_alerts: [] }
      - eval_time: 85m
        alertname: KvtierdPoolTooSmall
        exp_alerts:
          - exp_labels: { cluster: 'x', instance: 'a:9476', window: '5m', severity: 'warning' }
            exp_annotations:
              summary: 'the pool of a:9476 is evicted 4 times an hour while its hit rate falls'
              description: "The pool turns over more than once an hour, and the hit rate of all its engines is a fifth below that of the last hour. `kvtierctl why` predicts the gain. Raise `[pool] dram`, or set `dram_max`, where `kvtierd_host_room_bytes` shows room (with SSDs: add disk space), or route requests with the same prefixes to the same cluster."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdpooltoosmall
  - name: 'KvtierdEngineUnread'
    interval: 15s
    input_series:
      - { series: 'kvtierd_engine_up{instance="a:9476",engine="kvtier-engine-e"}', values: '1x8 0x60' }
      - { series: 'kvtierd_engine_ready{instance="a:9476",engine="kvtier-engine-e"}', values: '1x68' }
    alert_rule_test:
      - { eval_time: 1m, alertname: KvtierdEngineUnread, exp_alerts: [] }
      - { eval_time: 3m, alertname: KvtierdEngineUnread, exp_alerts: [] }
      - eval_time: 5m
        alertname: KvtierdEngineUnread
        exp_alerts:
          - exp_labels: { instance: 'a:9476', engine: 'kvtier-engine-e', severity: 'warning' }
            exp_annotations:
              summary: 'kvtier-engine-e on a:9476 is ready, but its metrics cannot be read'
              description: "A ready engine's metrics are unreadable; `kvtierctl status` says why. SGLang needs `--enable-metrics`. The followers of a multi-host engine serve no metrics and do not raise it."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdengineunread
  - name: 'KvtierdPoolHarms'
    interval: 15s
    input_series:
      - { series: 'kvtierd_engine_l3_verdict{instance="a:9476",engine="kvtier-engine-e",verdict="harms"}', values: '0x8 1x80' }
      - { series: 'kvtierd_engine_l3_detached{instance="a:9476",engine="kvtier-engine-e"}', values: '0x68 1x20' }
    alert_rule_test:
      - { eval_time: 5m, alertname: KvtierdPoolHarms, exp_alerts: [] }
      - eval_time: 15m
        alertname: KvtierdPoolHarms
        exp_alerts:
          - exp_labels: { instance: 'a:9476', engine: 'kvtier-engine-e', verdict: 'harms', severity: 'warning' }
            exp_annotations:
              summary: 'the pool slows kvtier-engine-e on a:9476 down'
              description: "The first token comes later with the pool than without. `kvtierctl status` has figures and advice, which observability.md explains."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdpoolharms
      - { eval_time: 20m, alertname: KvtierdPoolHarms, exp_alerts: [] }
  - name: 'KvtierdEngineUnregistered'
    interval: 15s
    input_series:
      - { series: 'kvtierd_engine_registered{instance="a:9476",engine="kvtier-engine-e"}', values: '1x8 0x60' }
      - { series: 'kvtierd_engine_ready{instance="a:9476",engine="kvtier-engine-e"}', values: '1x68' }
      - { series: 'kvtierd_engine_uses_pool{instance="a:9476",engine="kvtier-engine-e"}', values: '1x68' }
    alert_rule_test:
      - { eval_time: 1m, alertname: KvtierdEngineUnregistered, exp_alerts: [] }
      - { eval_time: 3m, alertname: KvtierdEngineUnregistered, exp_alerts: [] }
      - eval_time: 5m
        alertname: KvtierdEngineUnregistered
        exp_alerts:
          - exp_labels: { instance: 'a:9476', engine: 'kvtier-engine-e', severity: 'warning' }
            exp_annotations:
              summary: 'kvtier-engine-e on a:9476 has lost its links with the MetaService'
              description: "An engine has not reconnected to the MetaService and gets no L3 hits. Run `kvtierctl restart ENGINE`."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdengineunregistered
  - name: 'KvtierdWrongBlocks, also after a quick healing'
    interval: 15s
    input_series:
      - { series: 'kvtierd_tier_wrong_blocks{instance="a:9476"}', values: '0x40 1 0x40' }
    alert_rule_test:
      - { eval_time: 9m, alertname: KvtierdWrongBlocks, exp_alerts: [] }
      - eval_time: 12m
        alertname: KvtierdWrongBlocks
        exp_alerts:
          - exp_labels: { instance: 'a:9476', severity: 'critical' }
            exp_annotations:
              summary: 'caches may hold wrong blocks on a:9476'
              description: "An engine has ignored a failed load, or its weights changed during its start. Its answers and those of engines with the same weights may be wrong. The policy empties their caches and the pool. If the alert lasts, `kvtierctl status` says what holds that up and names the commands that finish it."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdwrongblocks
      - { eval_time: 18m, alertname: KvtierdWrongBlocks, exp_alerts: [] }
  - name: 'KvtierdLoadsFail, one more than before'
    interval: 15s
    input_series:
      - { series: 'kvtierd_engine_failed_loads_total{instance="a:9476",engine="kvtier-engine-e"}', values: '2x80 3x10' }
    alert_rule_test:
      - { eval_time: 15m, alertname: KvtierdLoadsFail, exp_alerts: [] }
      - eval_time: 21m
        alertname: KvtierdLoadsFail
        exp_alerts:
          - exp_labels: { instance: 'a:9476', engine: 'kvtier-engine-e', severity: 'critical' }
            exp_annotations:
              summary: 'loads of KV from the pool fail in kvtier-engine-e on a:9476'
              description: "An engine could not load blocks that it had found. It recomputed them, failed the requests, or ignored it (see KvtierdWrongBlocks). See `kvtierctl logs ENGINE`. If it continues, `kvtierctl status` has the remedy."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdloadsfail
  - name: 'KvtierdLoadsFail, the first of all'
    interval: 15s
    input_series:
      - { series: 'kvtierd_engine_failed_loads_total{instance="a:9476",engine="kvtier-engine-e"}', values: '_x80 1x10' }
    alert_rule_test:
      - { eval_time: 15m, alertname: KvtierdLoadsFail, exp_alerts: [] }
      - eval_time: 21m
        alertname: KvtierdLoadsFail
        exp_alerts:
          - exp_labels: { instance: 'a:9476', engine: 'kvtier-engine-e', severity: 'critical' }
            exp_annotations:
              summary: 'loads of KV from the pool fail in kvtier-engine-e on a:9476'
              description: "An engine could not load blocks that it had found. It recomputed them, failed the requests, or ignored it (see KvtierdWrongBlocks). See `kvtierctl logs ENGINE`. If it continues, `kvtierctl status` has the remedy."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdloadsfail
  - name: 'KvtierdLoadsFail, not after one missed scrape'
    interval: 15s
    input_series:
      - { series: 'kvtierd_engine_failed_loads_total{instance="a:9476",engine="kvtier-engine-e"}', values: '2x79 stale 2x80' }
    alert_rule_test:
      - { eval_time: 30m, alertname: KvtierdLoadsFail, exp_alerts: [] }
  - name: 'KvtierdLoadsFail, not after an hour without scrapes'
    interval: 15s
    input_series:
      - { series: 'kvtierd_engine_failed_loads_total{instance="a:9476",engine="kvtier-engine-e"}', values: '2x79 stale _x240 2x80' }
    alert_rule_test:
      - { eval_time: 85m, alertname: KvtierdLoadsFail, exp_alerts: [] }
  - name: 'KvtierdLoadsFail, the first after a restart of the engine'
    interval: 15s
    input_series:
      - { series: 'kvtierd_engine_failed_loads_total{instance="a:9476",engine="kvtier-engine-e"}', values: '2x10 stale _x68 1x10' }
    alert_rule_test:
      - eval_time: 21m
        alertname: KvtierdLoadsFail
        exp_alerts:
          - exp_labels: { instance: 'a:9476', engine: 'kvtier-engine-e', severity: 'critical' }
            exp_annotations:
              summary: 'loads of KV from the pool fail in kvtier-engine-e on a:9476'
              description: "An engine could not load blocks that it had found. It recomputed them, failed the requests, or ignored it (see KvtierdWrongBlocks). See `kvtierctl logs ENGINE`. If it continues, `kvtierctl status` has the remedy."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdloadsfail
  - name: 'KvtierdNoHits'
    interval: 15s
    input_series:
      - { series: 'kvtierd_engine_hit_ratio{instance="a:9476",engine="kvtier-engine-e",tier="L3",window="1h"}', values: '0.1x20 0x200' }
    alert_rule_test:
      - { eval_time: 4m, alertname: KvtierdNoHits, exp_alerts: [] }
      - { eval_time: 30m, alertname: KvtierdNoHits, exp_alerts: [] }
      - eval_time: 40m
        alertname: KvtierdNoHits
        exp_alerts:
          - exp_labels: { instance: 'a:9476', engine: 'kvtier-engine-e', tier: 'L3', window: '1h', severity: 'warning' }
            exp_annotations:
              summary: 'kvtier-engine-e on a:9476 asks the pool and never finds anything'
              description: "An engine has had no L3 hit for an hour. Engines must agree on PYTHONHASHSEED (see `kvtierctl peers`), model path and block size, and prompts must share at least one block. `kvtierctl verify ENGINE` tests the path through the pool."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdnohits
  - name: 'KvtierdFirstTokenSlow'
    interval: 15s
    input_series:
      - { series: 'kvtierd_engine_ttft_p95_seconds{instance="a:9476",engine="kvtier-engine-e"}', values: '0.5x600 4x120' }
    alert_rule_test:
      - { eval_time: 149m, alertname: KvtierdFirstTokenSlow, exp_alerts: [] }
      - { eval_time: 160m, alertname: KvtierdFirstTokenSlow, exp_alerts: [] }
      - eval_time: 172m
        alertname: KvtierdFirstTokenSlow
        exp_alerts:
          - exp_labels: { instance: 'a:9476', engine: 'kvtier-engine-e', severity: 'warning' }
            exp_annotations:
              summary: 'the first token of kvtier-engine-e on a:9476 takes three times as long as in the last day'
              description: "The 95th percentile of TTFT is three times its daily mean. Check hit rates, waiting requests and other load on the host."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdfirsttokenslow
  - name: 'KvtierdHostMemoryShort'
    interval: 15s
    input_series:
      - { series: 'kvtierd_host_memory_available_bytes{instance="a:9476"}', values: '8589934592x8 2147483648x60' }
      - { series: 'kvtierd_host_headroom_bytes{instance="a:9476"}', values: '4294967296x68' }
    alert_rule_test:
      - { eval_time: 1m, alertname: KvtierdHostMemoryShort, exp_alerts: [] }
      - { eval_time: 5m, alertname: KvtierdHostMemoryShort, exp_alerts: [] }
      - eval_time: 8m
        alertname: KvtierdHostMemoryShort
        exp_alerts:
          - exp_labels: { instance: 'a:9476', severity: 'critical' }
            exp_annotations:
              summary: 'a:9476 has less memory left than its settings keep free: 2GiB'
              description: "Available memory is below `[pool] host_free`. If `kvtierctl status --all` shows a unit that has grown, restart that. Otherwise look with `systemd-cgtop`, or shrink the pool or the engines' L2."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdhostmemoryshort
  - name: 'KvtierdNpuUnhealthy'
    interval: 15s
    input_series:
      - { series: 'kvtierd_npu_healthy{instance="a:9476",device="1",card="0"}', values: '1x8 0x60' }
    alert_rule_test:
      - { eval_time: 1m, alertname: KvtierdNpuUnhealthy, exp_alerts: [] }
      - { eval_time: 3m, alertname: KvtierdNpuUnhealthy, exp_alerts: [] }
      - eval_time: 5m
        alertname: KvtierdNpuUnhealthy
        exp_alerts:
          - exp_labels: { instance: 'a:9476', device: '1', card: '0', severity: 'critical' }
            exp_annotations:
              summary: 'npu-smi does not call die 1 (card 0) of a:9476 OK'
              description: "A die is not OK. See `npu-smi info -t health -i CARD`, and move the engine to another card."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdnpuunhealthy
  - name: 'KvtierdNpuSmiSilent'
    interval: 15s
    input_series:
      - { series: 'kvtierd_npu_smi_up{instance="a:9476"}', values: '1x8 0x100' }
    alert_rule_test:
      - { eval_time: 1m, alertname: KvtierdNpuSmiSilent, exp_alerts: [] }
      - { eval_time: 10m, alertname: KvtierdNpuSmiSilent, exp_alerts: [] }
      - eval_time: 20m
        alertname: KvtierdNpuSmiSilent
        exp_alerts:
          - exp_labels: { instance: 'a:9476', severity: 'warning' }
            exp_annotations:
              summary: 'npu-smi on a:9476 hangs or fails; the health of the NPUs is unknown'
              description: "npu-smi has hung or failed for 15 minutes. The driver seldom recovers: read `dmesg` and its log, and plan maintenance."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdnpusmisilent
  - name: 'KvtierdNoMaster'
    interval: 15s
    input_series:
      - { series: 'kvtierd_cluster_master_known{instance="a:9476"}', values: '1x8 0x20' }
    alert_rule_test:
      - { eval_time: 1m, alertname: KvtierdNoMaster, exp_alerts: [] }
      - { eval_time: 2m30s, alertname: KvtierdNoMaster, exp_alerts: [] }
      - eval_time: 4m
        alertname: KvtierdNoMaster
        exp_alerts:
          - exp_labels: { instance: 'a:9476', severity: 'critical' }
            exp_annotations:
              summary: 'a:9476 knows no master'
              description: "A node knows no master; its engines recompute. Run `kvtierctl peers` on several nodes and see cluster.md."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdnomaster
  - name: 'KvtierdTwoMasters'
    interval: 15s
    input_series:
      - { series: 'kvtierd_cluster_is_master{instance="a:9476",cluster="c"}', values: '1x40' }
      - { series: 'kvtierd_cluster_is_master{instance="b:9476",cluster="c"}', values: '0x8 1x30' }
      - { series: 'kvtierd_cluster_is_master{instance="x:9476",cluster="d"}', values: '1x40' }
    alert_rule_test:
      - { eval_time: 1m, alertname: KvtierdTwoMasters, exp_alerts: [] }
      - { eval_time: 3m, alertname: KvtierdTwoMasters, exp_alerts: [] }
      - eval_time: 5m
        alertname: KvtierdTwoMasters
        exp_alerts:
          - exp_labels: { cluster: 'c', severity: 'critical' }
            exp_annotations:
              summary: '2 nodes call themselves the master of c'
              description: "Two nodes claim to be master, as can happen in a partition in mode static. Stop kvtierd and the MetaService on the wrong one."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdtwomasters
  - name: 'KvtierdViewOld'
    interval: 15s
    input_series:
      - { series: 'kvtierd_cluster_view_age_seconds{instance="a:9476"}', values: '1x8 100x40' }
      - { series: 'kvtierd_cluster_is_master{instance="a:9476"}', values: '0x48' }
    alert_rule_test:
      - { eval_time: 1m, alertname: KvtierdViewOld, exp_alerts: [] }
      - { eval_time: 3m, alertname: KvtierdViewOld, exp_alerts: [] }
      - eval_time: 5m
        alertname: KvtierdViewOld
        exp_alerts:
          - exp_labels: { instance: 'a:9476', severity: 'warning' }
            exp_annotations:
              summary: 'a:9476 has not heard from the master for over a minute'
              description: "A node has heard nothing from the master for a minute. Check the network (`kvtierctl peers`) and whether a certificate has expired (`kvtierctl certs show FILE`)."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdviewold
  - name: 'KvtierdCertificateExpires'
    interval: 15s
    input_series:
      - { series: 'kvtierd_cluster_certificate_expiry_timestamp_seconds{instance="a:9476"}', values: '2592120x28 9000000x20' }
    alert_rule_test:
      - { eval_time: 1m, alertname: KvtierdCertificateExpires, exp_alerts: [] }
      - { eval_time: 3m, alertname: KvtierdCertificateExpires, exp_alerts: [] }
      - eval_time: 6m
        alertname: KvtierdCertificateExpires
        exp_alerts:
          - exp_labels: { instance: 'a:9476', severity: 'warning' }
            exp_annotations:
              summary: 'the certificate of a:9476 or its CA expires within 30 days, or has expired'
              description: "The node's certificate or its CA expires within 30 days, or has expired. Other nodes then refuse its new connections. `kvtierctl status` says which of the two it is; renew the certificate or replace the CA as in recipes.md."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdcertificateexpires
      - { eval_time: 9m, alertname: KvtierdCertificateExpires, exp_alerts: [] }
  - name: 'KvtierdPeerSilent'
    interval: 15s
    input_series:
      - { series: 'kvtierd_peer_age_seconds{instance="a:9476",node="host-b"}', values: '1x8 100x40' }
    alert_rule_test:
      - { eval_time: 1m, alertname: KvtierdPeerSilent, exp_alerts: [] }
      - { eval_time: 3m, alertname: KvtierdPeerSilent, exp_alerts: [] }
      - eval_time: 5m
        alertname: KvtierdPeerSilent
        exp_alerts:
          - exp_labels: { instance: 'a:9476', node: 'host-b', severity: 'warning' }
            exp_annotations:
              summary: 'the master a:9476 has not heard of the memory of host-b for 1m 40s'
              description: "A node has not reported its memory for a minute, so the master adds no pool holder there. See `kvtierctl peers`."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdpeersilent
  - name: 'KvtierdClientsNotServed'
    interval: 15s
    input_series:
      - { series: 'kvtierd_model_outage{instance="a:9476",model="chat"}', values: '0x7 1x40' }
      - { series: 'kvtierd_model_outage{instance="a:9476",model="code"}', values: '0x48' }
    alert_rule_test:
      - { eval_time: 90s, alertname: KvtierdClientsNotServed, exp_alerts: [] }
      - eval_time: 3m
        alertname: KvtierdClientsNotServed
        exp_alerts:
          - exp_labels: { instance: 'a:9476', model: 'chat', severity: 'critical' }
            exp_annotations:
              summary: 'a:9476 sees nearly all clients of chat turned away'
              description: "Requests keep coming, and for half a minute nearly none was served. `kvtierctl status` names the likely cause and the command that ends it; after a change that is `kvtierctl rollback`."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdclientsnotserved
  - name: 'KvtierdGatewayDown'
    interval: 15s
    input_series:
      - { series: 'kvtierd_gateway_up{instance="a:9476",unit="kvtier-gateway-main"}', values: '1x3 0x40' }
      - { series: 'kvtierd_gateway_up{instance="b:9476",unit="kvtier-gateway-main"}', values: '1x44' }
    alert_rule_test:
      - { eval_time: 90s, alertname: KvtierdGatewayDown, exp_alerts: [] }
      - eval_time: 7m
        alertname: KvtierdGatewayDown
        exp_alerts:
          - exp_labels: { instance: 'a:9476', unit: 'kvtier-gateway-main', severity: 'critical' }
            exp_annotations:
              summary: 'the gateway on a:9476 is down or its metrics cannot be read'
              description: "The gateway is stopped, cannot start or hangs. See `kvtierctl status`, `kvtierctl logs gateway` and `kvtierctl doctor --only gateway`. The engines still answer on their own ports."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdgatewaydown
  - name: 'KvtierdGatewayNoWorkers'
    interval: 15s
    input_series:
      - { series: 'kvtierd_gateway_healthy_workers{instance="a:9476",unit="kvtier-gateway-main"}', values: '2x3 0x40' }
      - { series: 'kvtierd_gateway_healthy_workers{instance="b:9476",unit="kvtier-gateway-main"}', values: '1x44' }
    alert_rule_test:
      - { eval_time: 90s, alertname: KvtierdGatewayNoWorkers, exp_alerts: [] }
      - eval_time: 7m
        alertname: KvtierdGatewayNoWorkers
        exp_alerts:
          - exp_labels: { instance: 'a:9476', unit: 'kvtier-gateway-main', severity: 'critical' }
            exp_annotations:
              summary: 'the gateway on a:9476 has no healthy worker'
              description: "Every request fails. `kvtierctl why ENGINE` says why an engine is not in the gateway's list. If engines are ready, check that the gateway's host reaches their ports."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdgatewaynoworkers
  - name: 'KvtierdGatewayModelUnserved'
    interval: 15s
    input_series:
      - { series: 'kvtierd_gateway_model_workers{instance="a:9476",unit="g",model="chat",role="decode"}', values: '2x3 0x40' }
      - { series: 'kvtierd_gateway_model_workers{instance="a:9476",unit="g",model="chat",role="prefill"}', values: '1x44' }
      - { series: 'kvtierd_gateway_healthy_workers{instance="a:9476",unit="g"}', values: '3x3 1x40' }
      - { series: 'kvtierd_gateway_model_workers{instance="b:9476",unit="g",model="chat",role="both"}', values: '0x44' }
      - { series: 'kvtierd_gateway_healthy_workers{instance="b:9476",unit="g"}', values: '0x44' }
    alert_rule_test:
      - { eval_time: 90s, alertname: KvtierdGatewayModelUnserved, exp_alerts: [] }
      - eval_time: 7m
        alertname: KvtierdGatewayModelUnserved
        exp_alerts:
          - exp_labels: { instance: 'a:9476', unit: 'g', model: 'chat', role: 'decode', severity: 'critical' }
            exp_annotations:
              summary: 'the gateway on a:9476 has no engine of role decode for chat'
              description: "Requests for one model get status 503, while the gateway has engines of another model or role. `kvtierctl status` lists that model's engines and says why they are not in the gateway's list."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdgatewaymodelunserved
  - name: 'KvtierdGatewayRequestsFail'
    interval: 15s
    input_series:
      - { series: 'kvtierd_gateway_failed_requests_total{instance="a:9476",unit="kvtier-gateway-main"}', values: '0+2x40' }
      - { series: 'kvtierd_gateway_requests_total{instance="a:9476",unit="kvtier-gateway-main"}', values: '0+100x40' }
      - { series: 'kvtierd_gateway_failed_requests_total{instance="b:9476",unit="kvtier-gateway-main"}', values: '0+1x40' }
      - { series: 'kvtierd_gateway_requests_total{instance="b:9476",unit="kvtier-gateway-main"}', values: '0+200x40' }
    alert_rule_test:
      - { eval_time: 90s, alertname: KvtierdGatewayRequestsFail, exp_alerts: [] }
      - eval_time: 7m
        alertname: KvtierdGatewayRequestsFail
        exp_alerts:
          - exp_labels: { instance: 'a:9476', unit: 'kvtier-gateway-main', severity: 'critical' }
            exp_annotations:
              summary: 'the gateway on a:9476 fails more than 1 % of its requests'
              description: "More than 1 % of the requests get a 5xx status. See `kvtierctl logs gateway`, and `kvtierctl events` for engines that crashed. A stream that breaks off after status 200 is not counted."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdgatewayrequestsfail
  - name: 'KvtierdGatewayOverloaded'
    interval: 15s
    input_series:
      - { series: 'kvtierd_gateway_rejected_requests_total{instance="a:9476",unit="kvtier-gateway-main"}', values: '0+2x40' }
      - { series: 'kvtierd_gateway_requests_total{instance="a:9476",unit="kvtier-gateway-main"}', values: '0+100x40' }
      - { series: 'kvtierd_gateway_rejected_requests_total{instance="b:9476",unit="kvtier-gateway-main"}', values: '0+1x40' }
      - { series: 'kvtierd_gateway_requests_total{instance="b:9476",unit="kvtier-gateway-main"}', values: '0+200x40' }
    alert_rule_test:
      - { eval_time: 90s, alertname: KvtierdGatewayOverloaded, exp_alerts: [] }
      - eval_time: 7m
        alertname: KvtierdGatewayOverloaded
        exp_alerts:
          - exp_labels: { instance: 'a:9476', unit: 'kvtier-gateway-main', severity: 'warning' }
            exp_annotations:
              summary: 'the gateway on a:9476 rejects more than 1 % of its requests'
              description: "More than 1 % of the requests find the queue full (429) or wait in it for too long (503). If `kvtierd_engine_waiting_requests` is high, add engines; otherwise raise `[gateway] max_requests` or `queue_size`."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdgatewayoverloaded
  - name: 'KvtierdSsdOff'
    interval: 1m
    input_series:
      - { series: 'kvtierd_ssd_on{instance="a:9476",device="/dev/x"}', values: '0+0x6' }
      - { series: 'kvtierd_ssd_on{instance="b:9476",device="/dev/x"}', values: '1+0x6' }
    alert_rule_test:
      - { eval_time: 4m, alertname: KvtierdSsdOff, exp_alerts: [] }
      - eval_time: 6m
        alertname: KvtierdSsdOff
        exp_alerts:
          - exp_labels: { instance: 'a:9476', device: '/dev/x', severity: 'warning' }
            exp_annotations:
              summary: 'the pool runs without /dev/x on a:9476'
              description: "The pool runs without a disk. `kvtierctl status` says why; `kvtierctl apply` uses it again. See ssd.md."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdssdoff
  - name: 'KvtierdSsdFailed'
    interval: 1m
    input_series:
      - { series: 'kvtierd_pool_ssd_failed_disks{instance="a:9476"}', values: '1+0x3' }
      - { series: 'kvtierd_pool_ssd_failed_disks{instance="b:9476"}', values: '0+0x3' }
    alert_rule_test:
      - { eval_time: 1m, alertname: KvtierdSsdFailed, exp_alerts: [] }
      - eval_time: 3m
        alertname: KvtierdSsdFailed
        exp_alerts:
          - exp_labels: { instance: 'a:9476', severity: 'warning' }
            exp_annotations:
              summary: 'an SSD in the pool of a:9476 has I/O errors'
              description: "MemCache stopped using a disk after I/O errors. Read `dmesg` on its host, then restart the holder that `kvtierctl status` names on the master."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdssdfailed
  - name: 'KvtierdSsdUnhealthy'
    interval: 1m
    input_series:
      - { series: 'kvtierd_ssd_healthy{instance="a:9476",device="/dev/x"}', values: '0+0x6' }
      - { series: 'kvtierd_ssd_healthy{instance="b:9476",device="/dev/x"}', values: '1+0x6' }
    alert_rule_test:
      - { eval_time: 4m, alertname: KvtierdSsdUnhealthy, exp_alerts: [] }
      - eval_time: 6m
        alertname: KvtierdSsdUnhealthy
        exp_alerts:
          - exp_labels: { instance: 'a:9476', device: '/dev/x', severity: 'warning' }
            exp_annotations:
              summary: '/dev/x on a:9476 fails its SMART check'
              description: "A disk reports that it fails; `kvtierctl status` gives its reason. Replace it, then run `kvtierctl ssd prepare` and `kvtierctl apply`."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdssdunhealthy
  - name: 'KvtierdSsdTemperature'
    interval: 1m
    input_series:
      - { series: 'kvtierd_ssd_temperature_ok{instance="a:9476",device="/dev/x"}', values: '0x12' }
      - { series: 'kvtierd_ssd_temperature_ok{instance="b:9476",device="/dev/x"}', values: '0x4 1x7' }
    alert_rule_test:
      - { eval_time: 9m, alertname: KvtierdSsdTemperature, exp_alerts: [] }
      - eval_time: 11m
        alertname: KvtierdSsdTemperature
        exp_alerts:
          - exp_labels: { instance: 'a:9476', device: '/dev/x', severity: 'warning' }
            exp_annotations:
              summary: '/dev/x on a:9476 is outside its temperature limits'
              description: "A disk has been outside its own temperature limits for 10 minutes, and may slow down. Check the host's fans and airflow; `smartctl -x DISK` shows the temperature. The disk need not be replaced."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdssdtemperature
  - name: 'KvtierdSsdUnread'
    interval: 1m
    # On b, kvtierd was restarted too. The disk of c answers, that of d never has, and that of e was turned off.
    input_series:
      - { series: 'kvtierd_ssd_on{instance="a:9476",device="/dev/x"}', values: '1x20' }
      - { series: 'kvtierd_ssd_on{instance="b:9476",device="/dev/x"}', values: '1x20' }
      - { series: 'kvtierd_ssd_on{instance="c:9476",device="/dev/x"}', values: '1x20' }
      - { series: 'kvtierd_ssd_on{instance="d:9476",device="/dev/x"}', values: '1x20' }
      - { series: 'kvtierd_ssd_on{instance="e:9476",device="/dev/x"}', values: '1x2 0x17' }
      - { series: 'kvtierd_ssd_smart_up{instance="a:9476",device="/dev/x"}', values: '1x2 0x17' }
      - { series: 'kvtierd_ssd_smart_up{instance="b:9476",device="/dev/x"}', values: '1x2 stale' }
      - { series: 'kvtierd_ssd_smart_up{instance="c:9476",device="/dev/x"}', values: '1x20' }
      - { series: 'kvtierd_ssd_smart_up{instance="e:9476",device="/dev/x"}', values: '1x2 stale' }
    alert_rule_test:
      - { eval_time: 12m, alertname: KvtierdSsdUnread, exp_alerts: [] }
      - eval_time: 20m
        alertname: KvtierdSsdUnread
        exp_alerts:
          - exp_labels: { instance: 'a:9476', device: '/dev/x', severity: 'warning' }
            exp_annotations:
              summary: '/dev/x on a:9476 no longer answers smartctl'
              description: "A disk in use answered smartctl within the last week and no longer does, so a failure would go unnoticed. `kvtierctl status` has smartctl's message. Read `dmesg` for resets of the disk or its controller, and try `smartctl -x DISK`."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdssdunread
          - exp_labels: { instance: 'b:9476', device: '/dev/x', severity: 'warning' }
            exp_annotations:
              summary: '/dev/x on b:9476 no longer answers smartctl'
              description: "A disk in use answered smartctl within the last week and no longer does, so a failure would go unnoticed. `kvtierctl status` has smartctl's message. Read `dmesg` for resets of the disk or its controller, and try `smartctl -x DISK`."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdssdunread
  - name: 'KvtierdSsdWearsOut'
    interval: 1m
    input_series:
      - { series: 'kvtierd_ssd_life_left_seconds{instance="a:9476",device="/dev/x"}', values: '7000000+0x31' }
      - { series: 'kvtierd_ssd_life_left_seconds{instance="b:9476",device="/dev/x"}', values: '8000000+0x31' }
    alert_rule_test:
      - { eval_time: 29m, alertname: KvtierdSsdWearsOut, exp_alerts: [] }
      - eval_time: 31m
        alertname: KvtierdSsdWearsOut
        exp_alerts:
          - exp_labels: { instance: 'a:9476', device: '/dev/x', severity: 'warning' }
            exp_annotations:
              summary: '/dev/x on a:9476 wears out within 90 days'
              description: "The disk's rated endurance ends within 90 days. Order a replacement; more disks share the writes."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdssdwearsout
  - name: 'KvtierdKeysDiffer'
    interval: 1m
    input_series:
      - { series: 'kvtierd_problem{instance="a:9476",code="cluster.keys-differ"}', values: '1x20' }
      # The change reaches b after ten minutes.
      - { series: 'kvtierd_problem{instance="b:9476",code="cluster.keys-differ"}', values: '1x10 stale' }
      - { series: 'kvtierd_problem{instance="c:9476",code="unit.failed"}', values: '1x20' }
    alert_rule_test:
      - { eval_time: 10m, alertname: KvtierdKeysDiffer, exp_alerts: [] }
      - eval_time: 16m
        alertname: KvtierdKeysDiffer
        exp_alerts:
          - exp_labels: { instance: 'a:9476', code: 'cluster.keys-differ', severity: 'warning' }
            exp_annotations:
              summary: 'the gateway on a:9476 has other API keys than its peers'
              description: "This gateway may refuse a new key, or accept a withdrawn one. `kvtierctl status` names the peers. Give all the same `[gateway] api_key_file`, and run `kvtierctl apply` where it has changed."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdkeysdiffer
  - name: 'KvtierdWeightsDiffer'
    interval: 1m
    input_series:
      - { series: 'kvtierd_problem{instance="a:9476",code="cluster.weights-differ"}', values: '1x20' }
      # The change reaches b after ten minutes.
      - { series: 'kvtierd_problem{instance="b:9476",code="cluster.weights-differ"}', values: '1x10 stale' }
      - { series: 'kvtierd_problem{instance="c:9476",code="unit.failed"}', values: '1x20' }
    alert_rule_test:
      - { eval_time: 10m, alertname: KvtierdWeightsDiffer, exp_alerts: [] }
      - eval_time: 16m
        alertname: KvtierdWeightsDiffer
        exp_alerts:
          - exp_labels: { instance: 'a:9476', code: 'cluster.weights-differ', severity: 'warning' }
            exp_annotations:
              summary: 'a:9476 runs a model with other weights than its peers'
              description: "Answers depend on the host that a request reaches. `kvtierctl status --cluster` shows who runs which weights. Give all the same files and `model`, and run `kvtierctl apply` where they have changed."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdweightsdiffer
  - name: 'KvtierdEngineMissing'
    interval: 1m
    input_series:
      - { series: 'kvtierd_problem{instance="a:9476",code="cluster.engine-missing"}', values: '1x20' }
      # The change reaches b after ten minutes.
      - { series: 'kvtierd_problem{instance="b:9476",code="cluster.engine-missing"}', values: '1x10 stale' }
      - { series: 'kvtierd_problem{instance="c:9476",code="unit.failed"}', values: '1x20' }
    alert_rule_test:
      - { eval_time: 10m, alertname: KvtierdEngineMissing, exp_alerts: [] }
      - eval_time: 16m
        alertname: KvtierdEngineMissing
        exp_alerts:
          - exp_labels: { instance: 'a:9476', code: 'cluster.engine-missing', severity: 'warning' }
            exp_annotations:
              summary: 'a:9476 lacks an engine that its peers expect there'
              description: "One side has missed a change. `kvtierctl status` names the engine and the peers. Apply the same `[[engine]]` on this host, or take the host out of its `nodes` on the peers."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdenginemissing
  - name: 'KvtierdRevisionDiffers'
    interval: 1m
    input_series:
      - { series: 'kvtierd_problem{instance="a:9476",code="revision.differs"}', values: '1x20' }
      # An emergency edit on b is in the next revision after ten minutes.
      - { series: 'kvtierd_problem{instance="b:9476",code="revision.differs"}', values: '1x10 stale' }
      - { series: 'kvtierd_problem{instance="c:9476",code="unit.failed"}', values: '1x20' }
    alert_rule_test:
      - { eval_time: 10m, alertname: KvtierdRevisionDiffers, exp_alerts: [] }
      - eval_time: 16m
        alertname: KvtierdRevisionDiffers
        exp_alerts:
          - exp_labels: { instance: 'a:9476', code: 'revision.differs', severity: 'warning' }
            exp_annotations:
              summary: "a:9476 reports a host that does not run the cluster's revision of the settings"
              description: "That host stays so until you act. `kvtierctl status --cluster` names it, the cause and the next command."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdrevisiondiffers
  - name: 'KvtierdModelOut'
    interval: 1m
    input_series:
      - { series: 'kvtierd_problem{instance="a:9476",code="cluster.model-out"}', values: '1x5' }
    alert_rule_test:
      - { eval_time: 1m, alertname: KvtierdModelOut, exp_alerts: [] }
      - eval_time: 3m
        alertname: KvtierdModelOut
        exp_alerts:
          - exp_labels: { instance: 'a:9476', code: 'cluster.model-out', severity: 'critical' }
            exp_annotations:
              summary: 'the master a:9476 finds no engine for a model whose host is out for maintenance'
              description: "`kvtierctl status --cluster` names the model and the host. Start its engine there, or run one on another host."
              runbook_url: file:///usr/share/doc/kvtierd/metrics.md#kvtierdmodelout
