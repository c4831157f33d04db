# Alert rules for kvtierd's exporter. Every alert has a section with what to look at and what to do in
# docs/observability.md, on a host with the package: /usr/share/doc/kvtierd/observability.md.
#
# They expect a scrape job named "kvtierd". Where one Prometheus watches several clusters, give the targets of each a
# label "cluster": masters are counted and hit rates summed by it.
#
# runbook_url is a link to that file. For a copy on the web, set the external label "kvtierd_docs" to its directory's URL.
groups:
  - name: kvtierd
    rules:
      - alert: KvtierdDown
        expr: up{job="kvtierd"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: kvtierd's exporter on {{ $labels.instance }} does not answer
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierddown'
      - alert: KvtierdPictureOld
        expr: kvtierd_picture_age_seconds > 30
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: kvtierd on {{ $labels.instance }} has not looked at its sources for {{ $value | humanizeDuration }}
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdpictureold'
      - alert: KvtierdProblems
        expr: kvtierd_problems > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} problems; kvtierctl status names them"
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdproblems'
      - alert: KvtierdPaused
        expr: kvtierd_paused == 1
        for: 4h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has been paused for hours: nothing acts on its own there"
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdpaused'
      - alert: KvtierdSeriesLeftOut
        expr: kvtierd_exporter_left_out > 0
        for: 1h
        labels: { severity: info }
        annotations:
          summary: the exporter on {{ $labels.instance }} leaves out {{ $value }} units, segments or the like
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdseriesleftout'
      - alert: KvtierdValuesFlagged
        expr: >-
          increase(kvtierd_pool_flagged_values_total[15m]) > 0
          or increase(kvtierd_engine_flagged_values_total[15m]) > 0
        for: 5m
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.engine }}{{ if not $labels.engine }}the MetaService{{ end }} says values that cannot be"
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdvaluesflagged'

  - name: kvtierd-units
    rules:
      - alert: KvtierdUnitFailed
        expr: kvtierd_unit_state{state="failed"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.unit }} on {{ $labels.instance }} has failed and is not started again"
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdunitfailed'
      - alert: KvtierdUnitRestarts
        expr: increase(kvtierd_unit_restarts_total[30m]) > 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.unit }} on {{ $labels.instance }} restarts again and again"
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdunitrestarts'
      - alert: KvtierdTierDown
        expr: kvtierd_tier_state{state="joinable"} == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: the pool is no tier on {{ $labels.instance }}; engines compute everything
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdtierdown'

  - name: kvtierd-pool
    rules:
      - alert: KvtierdMetaServiceHung
        expr: kvtierd_pool_hung_seconds > 15
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: the MetaService on {{ $labels.instance }} has not answered for {{ $value | humanizeDuration }}
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdmetaservicehung'
      - alert: KvtierdPoolMetricsUnread
        expr: kvtierd_pool_metrics_up == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: the MetaService's metrics on {{ $labels.instance }} cannot be read; evictions are not seen
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdpoolmetricsunread'
      - alert: KvtierdAllocationsFail
        expr: >-
          rate(kvtierd_pool_failed_allocations_total[5m])
          > 0.01 * rate(kvtierd_pool_allocations_total[5m])
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: more than one allocation in a hundred finds no room in the pool of {{ $labels.instance }}
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdallocationsfail'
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
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: the pool of {{ $labels.instance }} is evicted {{ $value | humanize }} times an hour while its hit rate falls
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdpooltoosmall'
      - alert: KvtierdSsdOff
        expr: kvtierd_ssd_on == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the pool runs without {{ $labels.device }} on {{ $labels.instance }}"
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdssdoff'
      - alert: KvtierdSsdFailed
        expr: kvtierd_pool_ssd_failed_disks > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "an SSD in the pool of {{ $labels.instance }} has I/O errors"
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdssdfailed'
      - alert: KvtierdSsdUnhealthy
        expr: kvtierd_ssd_healthy == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.device }} on {{ $labels.instance }} fails its SMART check"
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdssdunhealthy'
      - alert: KvtierdSsdTemperature
        expr: kvtierd_ssd_temperature_ok == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.device }} on {{ $labels.instance }} is outside its temperature limits"
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdssdtemperature'
      - alert: KvtierdSsdUnread
        # It looks back, because a restarted kvtierd cannot tell such a disk from one that never had SMART.
        expr: kvtierd_ssd_on == 1 and last_over_time(kvtierd_ssd_smart_up[7d]) unless kvtierd_ssd_smart_up == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.device }} on {{ $labels.instance }} no longer answers smartctl"
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdssdunread'
      - alert: KvtierdSsdWearsOut
        expr: kvtierd_ssd_life_left_seconds < 90 * 86400
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.device }} on {{ $labels.instance }} wears out within 90 days"
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdssdwearsout'

  - name: kvtierd-engines
    rules:
      - alert: KvtierdEngineUnread
        expr: kvtierd_engine_up == 0 and kvtierd_engine_ready == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.engine }} on {{ $labels.instance }} is ready, but its metrics cannot be read"
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdengineunread'
      - alert: KvtierdEngineUnregistered
        expr: kvtierd_engine_registered == 0 and kvtierd_engine_uses_pool == 1 and kvtierd_engine_ready == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.engine }} on {{ $labels.instance }} has lost its links with the MetaService"
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdengineunregistered'
      - alert: KvtierdLoadsFail
        # The second half is for the first failure of all: the counter of some engines is born with it.
        # It looks back a day, so that a counter that returns after missed scrapes is not taken for a new one.
        expr: >-
          increase(kvtierd_engine_failed_loads_total[10m]) > 0
          or (kvtierd_engine_failed_loads_total > 0
          unless kvtierd_engine_failed_loads_total == last_over_time(kvtierd_engine_failed_loads_total[1d] offset 10m))
        labels: { severity: critical }
        annotations:
          summary: loads of KV from the pool fail in {{ $labels.engine }} on {{ $labels.instance }}
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdloadsfail'
      - alert: KvtierdNoHits
        expr: kvtierd_engine_hit_ratio{tier="L3",window="1h"} == 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.engine }} on {{ $labels.instance }} asks the pool and never finds anything"
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdnohits'
      - alert: KvtierdPoolHarms
        expr: >-
          kvtierd_engine_l3_verdict{verdict="harms"} == 1
          unless ignoring (verdict) (kvtierd_engine_l3_detached == 1 or kvtierd_engine_uses_pool == 0)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: the pool slows {{ $labels.engine }} on {{ $labels.instance }} down
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdpoolharms'
      - alert: KvtierdFirstTokenSlow
        expr: kvtierd_engine_ttft_p95_seconds > 3 * avg_over_time(kvtierd_engine_ttft_p95_seconds[1d])
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: the first token of {{ $labels.engine }} on {{ $labels.instance }} takes three times as long as in the last day
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdfirsttokenslow'

  - name: kvtierd-gateway
    rules:
      - alert: KvtierdGatewayDown
        expr: kvtierd_gateway_up == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: the gateway on {{ $labels.instance }} is down or its metrics cannot be read
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdgatewaydown'
      - alert: KvtierdGatewayNoWorkers
        expr: kvtierd_gateway_healthy_workers == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: the gateway on {{ $labels.instance }} has no healthy worker
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdgatewaynoworkers'
      - alert: KvtierdGatewayModelUnserved
        expr: kvtierd_gateway_model_workers == 0 and ignoring (model, role) kvtierd_gateway_healthy_workers > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: the gateway on {{ $labels.instance }} has no engine of role {{ $labels.role }} for {{ $labels.model }}
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdgatewaymodelunserved'
      - alert: KvtierdGatewayRequestsFail
        expr: >-
          rate(kvtierd_gateway_failed_requests_total[5m])
          > 0.01 * rate(kvtierd_gateway_requests_total[5m])
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: the gateway on {{ $labels.instance }} fails more than 1 % of its requests
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdgatewayrequestsfail'
      - alert: KvtierdGatewayOverloaded
        expr: >-
          rate(kvtierd_gateway_rejected_requests_total[5m])
          > 0.01 * rate(kvtierd_gateway_requests_total[5m])
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: the gateway on {{ $labels.instance }} rejects more than 1 % of its requests
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdgatewayoverloaded'

  - name: kvtierd-hosts
    rules:
      - alert: KvtierdHostMemoryShort
        expr: kvtierd_host_memory_available_bytes < kvtierd_host_headroom_bytes
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has less memory left than its settings keep free: {{ $value | humanize1024 }}B"
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdhostmemoryshort'
      - alert: KvtierdNpuUnhealthy
        expr: kvtierd_npu_healthy == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: npu-smi does not call die {{ $labels.device }} (card {{ $labels.card }}) of {{ $labels.instance }} OK
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdnpuunhealthy'
      - alert: KvtierdNpuSmiSilent
        expr: kvtierd_npu_smi_up == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: npu-smi on {{ $labels.instance }} hangs or fails; the health of the NPUs is unknown
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdnpusmisilent'

  - name: kvtierd-cluster
    rules:
      - alert: KvtierdNoMaster
        expr: kvtierd_cluster_master_known == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} knows no master"
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdnomaster'
      - alert: KvtierdTwoMasters
        expr: sum by (cluster) (kvtierd_cluster_is_master) > 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} nodes call themselves the master{{ if $labels.cluster }} of {{ $labels.cluster }}{{ end }}"
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdtwomasters'
      - alert: KvtierdViewOld
        expr: kvtierd_cluster_view_age_seconds > 60 and kvtierd_cluster_is_master == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has not heard from the master for {{ $value | humanizeDuration }}"
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdviewold'
      - alert: KvtierdCertificateExpires
        expr: kvtierd_cluster_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: the certificate of {{ $labels.instance }} or its CA expires within 30 days, or has expired
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdcertificateexpires'
      - alert: KvtierdPeerSilent
        expr: kvtierd_peer_age_seconds > 60
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: the master {{ $labels.instance }} has not heard of the memory of {{ $labels.node }} for {{ $value | humanizeDuration }}
          runbook_url: '{{ or $externalLabels.kvtierd_docs "file:///usr/share/doc/kvtierd" }}/observability.md#kvtierdpeersilent'
