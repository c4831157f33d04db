# Alert rules for kvtierd's exporter. An alert's description is its runbook: what to look at and what to do.
# docs/metrics.md is generated from them; on a host with the package it is /usr/share/doc/kvtierd/metrics.md.
#
# They expect a scrape job named "kvtierd". Where one Prometheus watches several clusters, give the targets of each a
# label "cluster": masters are counted and hit rates summed by it.
#
# runbook_url is a link to that file. For a copy on the web, set the external label "kvtierd_docs" to its directory's URL.
groups:
  - name: kvtierd
    rules:
      # The node of each target. The rule remembers that for a target that is down.
      - record: kvtierd:node
        expr: >-
          group by (cluster, instance, node) (kvtierd_build_info{node!=""})
          or on (cluster, instance) (last_over_time(kvtierd:node[1d]) and on (cluster, instance) up{job="kvtierd"})
      # The targets that raise no alert: some node says that they are out for maintenance, and they are not the master.
      - record: kvtierd:excused
        expr: >-
          kvtierd:node and on (cluster, node) kvtierd_cluster_maintenance_timestamp_seconds
          unless on (cluster, instance) kvtierd_cluster_is_master == 1
      - alert: KvtierdDown
        expr: >-
          up{job="kvtierd"} == 0
          unless on (cluster, instance) kvtierd:excused
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: kvtierd's exporter on {{ $labels.instance }} does not answer
          description: >-
            The exporter does not answer. Units keep running, but nothing is restarted or decided. Read `journalctl -u kvtierd
            -n 50`; `systemctl start kvtierd` adopts the units. If kvtierd runs, check `[observe] exporter` and its
            certificates. For planned work, run `kvtierctl maintenance begin NODE` on another node.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierddown'
      - alert: KvtierdPictureOld
        expr: >-
          kvtierd_picture_age_seconds > 30
          unless on (cluster, instance) kvtierd:excused
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: kvtierd on {{ $labels.instance }} has not looked at its sources for {{ $value | humanizeDuration }}
          description: >-
            kvtierd has taken no snapshot of its sources for 30 s: the daemon hangs or the host is overloaded. Check the load;
            `systemctl restart kvtierd` stops no unit.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdpictureold'
      - alert: KvtierdProblems
        expr: >-
          kvtierd_problems > 0
          unless on (cluster, instance) kvtierd:excused
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} problems; kvtierctl status names them"
          description: >-
            A problem has lasted 15 minutes. `kvtierctl status` lists problems, worst first.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdproblems'
      - alert: KvtierdPaused
        expr: >-
          kvtierd_paused == 1
          unless on (cluster, instance) kvtierd:excused
        for: 4h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has been paused for hours: nothing acts on its own there"
          description: >-
            The node has been paused for 4 hours and takes no policy actions. Run `kvtierctl resume`.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdpaused'
      - alert: KvtierdSeriesLeftOut
        expr: >-
          kvtierd_exporter_left_out > 0
          unless on (cluster, instance) kvtierd:excused
        for: 1h
        labels: { severity: info }
        annotations:
          summary: the exporter on {{ $labels.instance }} leaves out {{ $value }} units, segments or the like
          description: >-
            The node has more units, segments or the like than the exporter shows (metrics.md#limits). Nothing is broken, but
            sums over the affected series are too small.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdseriesleftout'
      - alert: KvtierdValuesFlagged
        expr: >-
          (increase(kvtierd_pool_flagged_values_total[15m]) > 0
          or increase(kvtierd_engine_flagged_values_total[15m]) > 0)
          unless on (cluster, instance) kvtierd:excused
        for: 5m
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.engine }}{{ if not $labels.engine }}the MetaService{{ end }} says values that cannot be"
          description: >-
            Implausible values were dropped; the status page names them. Look for another service on the port, a proxy or a new
            engine version.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdvaluesflagged'

  - name: kvtierd-units
    rules:
      - alert: KvtierdUnitFailed
        expr: >-
          kvtierd_unit_state{state="failed"} == 1
          unless on (cluster, instance) kvtierd:excused
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.unit }} on {{ $labels.instance }} has failed and is not started again"
          description: >-
            A unit will not be restarted. Find the cause with `kvtierctl status` and `kvtierctl logs UNIT`, then run `kvtierctl
            start UNIT`.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdunitfailed'
      - alert: KvtierdUnitRestarts
        expr: >-
          increase(kvtierd_unit_restarts_total[30m]) > 3
          unless on (cluster, instance) kvtierd:excused
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.unit }} on {{ $labels.instance }} restarts again and again"
          description: >-
            A unit was restarted more than 3 times in 30 minutes, often for lack of memory. See `kvtierctl events`, `kvtierctl
            logs UNIT` and `dmesg`.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdunitrestarts'
      - alert: KvtierdTierDown
        expr: >-
          kvtierd_tier_state{state="joinable"} == 0
          unless on (cluster, instance) kvtierd:excused
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: the pool is no tier on {{ $labels.instance }}; engines compute everything
          description: >-
            The pool accepts no clients, so engines recompute. `kvtierctl status` says what is missing, and recovery.md explains
            the pool's states.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdtierdown'

  - name: kvtierd-pool
    rules:
      - alert: KvtierdMetaServiceHung
        expr: >-
          kvtierd_pool_hung_seconds > 15
          unless on (cluster, instance) kvtierd:excused
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: the MetaService on {{ $labels.instance }} has not answered for {{ $value | humanizeDuration }}
          description: >-
            The MetaService does not answer. If kvtierd does not restart it, run `kvtierctl restart meta`. An unclean stop
            can purge the pool.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdmetaservicehung'
      - alert: KvtierdPoolMetricsUnread
        expr: >-
          kvtierd_pool_metrics_up == 0
          unless on (cluster, instance) kvtierd:excused
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: the MetaService's metrics on {{ $labels.instance }} cannot be read; evictions are not seen
          description: >-
            The MetaService's `/metrics` is unreadable, so the policy's rules see no evictions or failed allocations. Check
            whether another process has taken `[meta] metrics_port`.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdpoolmetricsunread'
      - alert: KvtierdDrainLasts
        expr: >-
          kvtierd_tier_draining_seconds > 120
          unless on (cluster, instance) kvtierd:excused
        labels: { severity: warning }
        annotations:
          summary: all lookups through the endpoint of {{ $labels.instance }} miss, because a drain does not end
          description: >-
            A drain has lasted 2 minutes, so engines recompute. `kvtierctl status` on each node names the action that it
            drains for. If none does, run `kvtierctl restart endpoint`.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierddrainlasts'
      - alert: KvtierdGateOff
        expr: >-
          kvtierd_tier_gate_failed == 1
          unless on (cluster, instance) kvtierd:excused
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: the reuse gate on {{ $labels.instance }} has turned itself off; a crash would empty the pool
          description: >-
            Saves kept the gate's thread full, or it met a message that it cannot read. The pool works, but a crash of the
            MetaService purges it. `kvtierctl status` has the reason and the remedy. Only `kvtierctl restart endpoint` turns the
            gate on again.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdgateoff'
      - alert: KvtierdSavesRefused
        expr: >-
          rate(kvtierd_tier_refused_saves_total[2m]) > 0
          unless on (cluster, instance) kvtierd:excused
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: the reuse gate on {{ $labels.instance }} keeps refusing saves
          description: >-
            A provider or its endpoint does not answer the gate in time, so saves into its memory fail. No request fails for
            that. Look for a frozen or overloaded one with `kvtierctl status --cluster`.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdsavesrefused'
      - alert: KvtierdCopiesFail
        expr: >-
          kvtierd_tier_copies_failing == 1
          unless on (cluster, instance) kvtierd:excused
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: saves or loads between the clients on {{ $labels.instance }} and the pool keep failing
          description: >-
            Lookups still hit, but the blocks do not arrive. One card without a link can fail nearly all copies, also after
            the link is back. Check the links with `kvtierctl doctor --only network`. `kvtierctl status` then says what to
            restart. A purge does not help.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdcopiesfail'
      - alert: KvtierdAllocationsFail
        expr: >-
          rate(kvtierd_pool_failed_allocations_total[5m])
          > 0.01 * rate(kvtierd_pool_allocations_total[5m])
          unless on (cluster, instance) kvtierd:excused
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: more than one allocation in a hundred finds no room in the pool of {{ $labels.instance }}
          description: >-
            Over 1 % of puts find no room. Lower `evict_high` and `evict_low`, so that eviction makes room sooner, or enlarge
            the pool. While the MetaService's log cannot be read, puts of keys that exist count as failures too.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdallocationsfail'
      - alert: KvtierdPoolTooSmall
        # The hit rate is that of all engines of the cluster. For a node outside a cluster it is that of its own.
        expr: >-
          kvtierd_pool_turnovers_per_hour{window="5m"} > 1
          and on (cluster, instance) (
            kvtierd_cluster_is_master and on (cluster) (
              sum by (cluster) (rate(kvtierd_engine_hit_tokens_total{tier="L3"}[5m]))
              / sum by (cluster) (rate(kvtierd_engine_query_tokens_total{tier="L3"}[5m]))
              < 0.8 * sum by (cluster) (rate(kvtierd_engine_hit_tokens_total{tier="L3"}[1h]))
              / sum by (cluster) (rate(kvtierd_engine_query_tokens_total{tier="L3"}[1h]))
            )
            or (
              kvtierd_tier_hit_ratio{tier="L3",window="5m"}
              < ignoring (window) 0.8 * kvtierd_tier_hit_ratio{tier="L3",window="1h"}
              unless on (cluster, instance) kvtierd_cluster_is_master
            )
          )
          unless on (cluster, instance) kvtierd:excused
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: the pool of {{ $labels.instance }} is evicted {{ $value | humanize }} times an hour while its hit rate falls
          description: >-
            The pool turns over more than once an hour, and the hit rate of all its engines is a fifth below that of the last
            hour. `kvtierctl why` predicts the gain. Raise `[pool] dram`, or set `dram_max`, where `kvtierd_host_room_bytes`
            shows room (with SSDs: add disk space), or route requests with the same prefixes to the same cluster.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdpooltoosmall'
      - alert: KvtierdSsdOff
        expr: >-
          kvtierd_ssd_on == 0
          unless on (cluster, instance) kvtierd:excused
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the pool runs without {{ $labels.device }} on {{ $labels.instance }}"
          description: >-
            The pool runs without a disk. `kvtierctl status` says why; `kvtierctl apply` uses it again. See ssd.md.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdssdoff'
      - alert: KvtierdSsdFailed
        expr: >-
          kvtierd_pool_ssd_failed_disks > 0
          unless on (cluster, instance) kvtierd:excused
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "an SSD in the pool of {{ $labels.instance }} has I/O errors"
          description: >-
            MemCache stopped using a disk after I/O errors. Read `dmesg` on its host, then restart the holder that `kvtierctl
            status` names on the master.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdssdfailed'
      - alert: KvtierdSsdUnhealthy
        expr: >-
          kvtierd_ssd_healthy == 0
          unless on (cluster, instance) kvtierd:excused
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.device }} on {{ $labels.instance }} fails its SMART check"
          description: >-
            A disk reports that it fails; `kvtierctl status` gives its reason. Replace it, then run `kvtierctl ssd prepare` and
            `kvtierctl apply`.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdssdunhealthy'
      - alert: KvtierdSsdTemperature
        expr: >-
          kvtierd_ssd_temperature_ok == 0
          unless on (cluster, instance) kvtierd:excused
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.device }} on {{ $labels.instance }} is outside its temperature limits"
          description: >-
            A disk has been outside its own temperature limits for 10 minutes, and may slow down. Check the host's fans and
            airflow; `smartctl -x DISK` shows the temperature. The disk need not be replaced.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdssdtemperature'
      - alert: KvtierdSsdUnread
        # It looks back, because a restarted kvtierd cannot tell such a disk from one that never had SMART.
        expr: >-
          kvtierd_ssd_on == 1 and last_over_time(kvtierd_ssd_smart_up[7d]) unless kvtierd_ssd_smart_up == 1
          unless on (cluster, instance) kvtierd:excused
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.device }} on {{ $labels.instance }} no longer answers smartctl"
          description: >-
            A disk in use answered smartctl within the last week and no longer does, so a failure would go unnoticed. `kvtierctl
            status` has smartctl's message. Read `dmesg` for resets of the disk or its controller, and try `smartctl -x DISK`.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdssdunread'
      - alert: KvtierdSsdWearsOut
        expr: >-
          kvtierd_ssd_life_left_seconds < 90 * 86400
          unless on (cluster, instance) kvtierd:excused
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.device }} on {{ $labels.instance }} wears out within 90 days"
          description: >-
            The disk's rated endurance ends within 90 days. Order a replacement; more disks share the writes.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdssdwearsout'

  - name: kvtierd-engines
    rules:
      - alert: KvtierdEngineUnread
        expr: >-
          kvtierd_engine_up == 0 and kvtierd_engine_ready == 1
          unless on (cluster, instance) kvtierd:excused
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.engine }} on {{ $labels.instance }} is ready, but its metrics cannot be read"
          description: >-
            A ready engine's metrics are unreadable; `kvtierctl status` says why. SGLang needs `--enable-metrics`. The followers
            of a multi-host engine serve no metrics and do not raise it.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdengineunread'
      - alert: KvtierdEngineUnregistered
        expr: >-
          kvtierd_engine_registered == 0 and kvtierd_engine_uses_pool == 1 and kvtierd_engine_ready == 1
          unless on (cluster, instance) kvtierd:excused
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.engine }} on {{ $labels.instance }} has lost its links with the MetaService"
          description: >-
            An engine has not reconnected to the MetaService and gets no L3 hits. Run `kvtierctl restart ENGINE`.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdengineunregistered'
      - alert: KvtierdWrongBlocks
        # It looks back, so that a quick healing is reported too: answers were wrong before it.
        expr: max_over_time(kvtierd_tier_wrong_blocks[5m]) == 1
        labels: { severity: critical }
        annotations:
          summary: caches may hold wrong blocks on {{ $labels.instance }}
          description: >-
            An engine has ignored a failed load, or its weights changed during its start.
            Its answers and those of engines with the same weights may be wrong. The
            policy empties their caches and the pool. If the alert lasts, `kvtierctl status` says what holds that up and
            names the commands that finish it.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdwrongblocks'
      - alert: KvtierdLoadsFail
        # The second half is for the first failure of all: the counter of some engines is born with it.
        # It looks back a day, so that a counter that returns after missed scrapes is not taken for a new one.
        expr: >-
          (increase(kvtierd_engine_failed_loads_total[10m]) > 0
          or (kvtierd_engine_failed_loads_total > 0
          unless kvtierd_engine_failed_loads_total == last_over_time(kvtierd_engine_failed_loads_total[1d] offset 10m)))
          unless on (cluster, instance) kvtierd:excused
        labels: { severity: critical }
        annotations:
          summary: loads of KV from the pool fail in {{ $labels.engine }} on {{ $labels.instance }}
          description: >-
            An engine could not load blocks that it had found. It recomputed them, failed the requests, or ignored it
            (see KvtierdWrongBlocks). See `kvtierctl logs ENGINE`. If it continues, `kvtierctl status` has the remedy.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdloadsfail'
      - alert: KvtierdNoHits
        expr: >-
          kvtierd_engine_hit_ratio{tier="L3",window="1h"} == 0
          unless on (cluster, instance) kvtierd:excused
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.engine }} on {{ $labels.instance }} asks the pool and never finds anything"
          description: >-
            An engine has had no L3 hit for an hour. Engines must agree on PYTHONHASHSEED (see `kvtierctl peers`), model path
            and block size, and prompts must share at least one block. `kvtierctl verify ENGINE` tests the path through the
            pool.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdnohits'
      - alert: KvtierdPoolHarms
        expr: >-
          kvtierd_engine_l3_verdict{verdict="harms"} == 1
          unless ignoring (verdict) (kvtierd_engine_l3_detached == 1 or kvtierd_engine_uses_pool == 0)
          unless on (cluster, instance) kvtierd:excused
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: the pool slows {{ $labels.engine }} on {{ $labels.instance }} down
          description: >-
            The first token comes later with the pool than without. `kvtierctl status` has figures and advice, which
            observability.md explains.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdpoolharms'
      - alert: KvtierdFirstTokenSlow
        expr: >-
          kvtierd_engine_ttft_p95_seconds > 3 * avg_over_time(kvtierd_engine_ttft_p95_seconds[1d])
          unless on (cluster, instance) kvtierd:excused
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: the first token of {{ $labels.engine }} on {{ $labels.instance }} takes three times as long as in the last day
          description: >-
            The 95th percentile of TTFT is three times its daily mean. Check hit rates, waiting requests and other load on the
            host.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdfirsttokenslow'

  - name: kvtierd-gateway
    rules:
      - alert: KvtierdClientsNotServed
        expr: kvtierd_model_outage == 1
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }} sees nearly all clients of {{ or $labels.model "the gateway" }} turned away'
          description: >-
            Requests keep coming, and for half a minute nearly none was served. `kvtierctl status` names the likely cause and
            the command that ends it; after a change that is `kvtierctl rollback`.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdclientsnotserved'
      - alert: KvtierdGatewayDown
        expr: >-
          kvtierd_gateway_up == 0
          unless on (cluster, instance) kvtierd:excused
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: the gateway on {{ $labels.instance }} is down or its metrics cannot be read
          description: >-
            The gateway is stopped, cannot start or hangs. See `kvtierctl status`, `kvtierctl logs gateway` and `kvtierctl
            doctor --only gateway`. The engines still answer on their own ports.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdgatewaydown'
      - alert: KvtierdGatewayNoWorkers
        expr: >-
          kvtierd_gateway_healthy_workers == 0
          unless on (cluster, instance) kvtierd:excused
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: the gateway on {{ $labels.instance }} has no healthy worker
          description: >-
            Every request fails. `kvtierctl why ENGINE` says why an engine is not in the gateway's list. If engines are ready,
            check that the gateway's host reaches their ports.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdgatewaynoworkers'
      - alert: KvtierdGatewayModelUnserved
        expr: >-
          kvtierd_gateway_model_workers == 0 and ignoring (model, role) kvtierd_gateway_healthy_workers > 0
          unless on (cluster, instance) kvtierd:excused
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: the gateway on {{ $labels.instance }} has no engine of role {{ $labels.role }} for {{ $labels.model }}
          description: >-
            Requests for one model get status 503, while the gateway has engines of another model or role. `kvtierctl status`
            lists that model's engines and says why they are not in the gateway's list.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdgatewaymodelunserved'
      - alert: KvtierdGatewayRequestsFail
        expr: >-
          rate(kvtierd_gateway_failed_requests_total[5m])
          > 0.01 * rate(kvtierd_gateway_requests_total[5m])
          unless on (cluster, instance) kvtierd:excused
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: the gateway on {{ $labels.instance }} fails more than 1 % of its requests
          description: >-
            More than 1 % of the requests get a 5xx status. See `kvtierctl logs gateway`, and `kvtierctl events` for engines
            that crashed. A stream that breaks off after status 200 is not counted.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdgatewayrequestsfail'
      - alert: KvtierdGatewayOverloaded
        expr: >-
          rate(kvtierd_gateway_rejected_requests_total[5m])
          > 0.01 * rate(kvtierd_gateway_requests_total[5m])
          unless on (cluster, instance) kvtierd:excused
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: the gateway on {{ $labels.instance }} rejects more than 1 % of its requests
          description: >-
            More than 1 % of the requests find the queue full (429) or wait in it for too long (503). If
            `kvtierd_engine_waiting_requests` is high, add engines; otherwise raise `[gateway] max_requests` or `queue_size`.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdgatewayoverloaded'

  - name: kvtierd-hosts
    rules:
      - alert: KvtierdHostMemoryShort
        expr: >-
          kvtierd_host_memory_available_bytes < kvtierd_host_headroom_bytes
          unless on (cluster, instance) kvtierd:excused
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has less memory left than its settings keep free: {{ $value | humanize1024 }}B"
          description: >-
            Available memory is below `[pool] host_free`. If `kvtierctl status --all` shows a unit that has grown, restart that.
            Otherwise look with `systemd-cgtop`, or shrink the pool or the engines' L2.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdhostmemoryshort'
      - alert: KvtierdNpuUnhealthy
        expr: >-
          kvtierd_npu_healthy == 0
          unless on (cluster, instance) kvtierd:excused
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: npu-smi does not call die {{ $labels.device }} (card {{ $labels.card }}) of {{ $labels.instance }} OK
          description: >-
            A die is not OK. See `npu-smi info -t health -i CARD`, and move the engine to another card.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdnpuunhealthy'
      - alert: KvtierdNpuSmiSilent
        expr: >-
          kvtierd_npu_smi_up == 0
          unless on (cluster, instance) kvtierd:excused
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: npu-smi on {{ $labels.instance }} hangs or fails; the health of the NPUs is unknown
          description: >-
            npu-smi has hung or failed for 15 minutes. The driver seldom recovers: read `dmesg` and its log, and plan
            maintenance.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdnpusmisilent'

  - name: kvtierd-cluster
    rules:
      - alert: KvtierdNoMaster
        expr: >-
          kvtierd_cluster_master_known == 0
          unless on (cluster, instance) kvtierd:excused
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} knows no master"
          description: >-
            A node knows no master; its engines recompute. Run `kvtierctl peers` on several nodes and see cluster.md.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdnomaster'
      - alert: KvtierdTwoMasters
        expr: sum by (cluster) (kvtierd_cluster_is_master) > 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} nodes call themselves the master{{ if $labels.cluster }} of {{ $labels.cluster }}{{ end }}"
          description: >-
            Two nodes claim to be master, as can happen in a partition in mode static. Stop kvtierd and the MetaService on the
            wrong one.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdtwomasters'
      - alert: KvtierdViewOld
        expr: >-
          kvtierd_cluster_view_age_seconds > 60 and kvtierd_cluster_is_master == 0
          unless on (cluster, instance) kvtierd:excused
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has not heard from the master for over a minute"
          description: >-
            A node has heard nothing from the master for a minute. Check the network (`kvtierctl peers`) and whether a
            certificate has expired (`kvtierctl certs show FILE`).
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdviewold'
      - alert: KvtierdCertificateExpires
        expr: >-
          kvtierd_cluster_certificate_expiry_timestamp_seconds - time() < 30 * 86400
          unless on (cluster, instance) kvtierd:excused
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: the certificate of {{ $labels.instance }} or its CA expires within 30 days, or has expired
          description: >-
            The node's certificate or its CA expires within 30 days, or has expired. Other nodes then refuse its new
            connections. `kvtierctl status` says which of the two it is; renew the certificate or replace the CA as in
            recipes.md.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdcertificateexpires'
      - alert: KvtierdPeerSilent
        expr: >-
          kvtierd_peer_age_seconds > 60
          unless on (cluster, node) kvtierd_cluster_maintenance_timestamp_seconds
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: the master {{ $labels.instance }} has not heard of the memory of {{ $labels.node }} for {{ $value | humanizeDuration }}
          description: >-
            A node has not reported its memory for a minute, so the master adds no pool holder there. See `kvtierctl peers`.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdpeersilent'
      - alert: KvtierdKeysDiffer
        expr: >-
          kvtierd_problem{code="cluster.keys-differ"} > 0
          unless on (cluster, instance) kvtierd:excused
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "the gateway on {{ $labels.instance }} has other API keys than its peers"
          description: >-
            This gateway may refuse a new key, or accept a withdrawn one. `kvtierctl status` names the peers. Give all the
            same `[gateway] api_key_file`, and run `kvtierctl apply` where it has changed.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdkeysdiffer'
      - alert: KvtierdWeightsDiffer
        expr: >-
          kvtierd_problem{code="cluster.weights-differ"} > 0
          unless on (cluster, instance) kvtierd:excused
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} runs a model with other weights than its peers"
          description: >-
            Answers depend on the host that a request reaches. `kvtierctl status --cluster` shows who runs which weights. Give
            all the same files and `model`, and run `kvtierctl apply` where they have changed.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdweightsdiffer'
      - alert: KvtierdEngineMissing
        expr: >-
          kvtierd_problem{code="cluster.engine-missing"} > 0
          unless on (cluster, instance) kvtierd:excused
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} lacks an engine that its peers expect there"
          description: >-
            One side has missed a change. `kvtierctl status` names the engine and the peers. Apply the same `[[engine]]` on this
            host, or take the host out of its `nodes` on the peers.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdenginemissing'
      - alert: KvtierdRevisionDiffers
        expr: >-
          kvtierd_problem{code=~"revision\\..*"} > 0
          unless on (cluster, instance) kvtierd:excused
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} reports a host that does not run the cluster's revision of the settings"
          description: >-
            That host stays so until you act. `kvtierctl status --cluster` names it, the cause and the next command.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdrevisiondiffers'
      - alert: KvtierdModelOut
        expr: kvtierd_problem{code="cluster.model-out"} > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: the master {{ $labels.instance }} finds no engine for a model whose host is out for maintenance
          description: >-
            `kvtierctl status --cluster` names the model and the host. Start its engine there, or run one on another host.
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/metrics.md#kvtierdmodelout'
