"""PURE: the list of metrics that kvtierd exports. docs/observability.md has a line for each; a test compares.

Names follow Prometheus' rules: base units, ``_total`` for counters, ratios from 0 to 1. What is unknown is not exported;
zero means zero.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal, NamedTuple

WINDOW_NAMES: Final[Mapping[int, str]] = {60: "1m", 300: "5m", 3600: "1h"}


class MetricSpec(NamedTuple):
    """A metric's type, label names and help text."""

    kind: Literal["gauge", "counter"]
    labels: tuple[str, ...]
    meaning: str


_UNIT: Final = ("unit", "kind")
_ENGINE: Final = ("engine",)
_SEGMENT: Final = ("segment", "medium", "node")
_NPU: Final = ("device", "card")


def _gauge(meaning: str, *labels: str) -> MetricSpec:
    return MetricSpec("gauge", labels, meaning)


def _counter(meaning: str, *labels: str) -> MetricSpec:
    return MetricSpec("counter", labels, meaning)


DECLARED: Final[Mapping[str, MetricSpec]] = {
    # -- kvtierd
    "kvtierd_build_info": _gauge(
        "Always 1: the version of kvtierd and the name of the node.", "version", "node"
    ),
    "kvtierd_problems": _gauge("Number of problems that kvtierctl status lists."),
    "kvtierd_paused": _gauge("1 while an operator has paused this node."),
    "kvtierd_picture_age_seconds": _gauge("Age of the latest snapshot."),
    "kvtierd_unit_state": _gauge("1 for the state a unit is in, 0 for the others.", *_UNIT, "state"),
    "kvtierd_unit_restarts_total": _counter("Restarts of a unit that were not asked for.", *_UNIT),
    "kvtierd_policy_actions_total": _counter(
        "Policy actions and advice since kvtierd started, by rule and outcome.", "rule", "state"
    ),
    # -- tiers
    "kvtierd_tier_state": _gauge("1 for the state the pool (L3) is in as a tier, 0 for the others.", "state"),
    "kvtierd_tier_hit_ratio": _gauge(
        "Hit tokens over looked-up tokens of all engines of the node, in a window.", "tier", "window"
    ),
    "kvtierd_saved_tokens_total": _counter("Prompt tokens served from cache instead of being computed."),
    # -- engines
    "kvtierd_engine_up": _gauge("1 while an engine's metrics can be read.", *_ENGINE),
    "kvtierd_engine_ready": _gauge("1 while an engine is ready.", *_ENGINE),
    "kvtierd_engine_metrics_age_seconds": _gauge("Age of an engine's newest figures.", *_ENGINE),
    "kvtierd_engine_uses_pool": _gauge("1 when the plan has the engine use the pool (L3).", *_ENGINE),
    "kvtierd_engine_registered": _gauge("1 while the engine is connected to the MetaService.", *_ENGINE),
    "kvtierd_engine_l3_detached": _gauge("1 while L3 is detached from the engine.", *_ENGINE),
    "kvtierd_engine_query_tokens_total": _counter("Prompt tokens looked up in a tier.", *_ENGINE, "tier"),
    "kvtierd_engine_hit_tokens_total": _counter("Prompt tokens found in a tier.", *_ENGINE, "tier"),
    "kvtierd_engine_hit_ratio": _gauge(
        "Hit tokens over looked-up tokens of an engine, in a window.", *_ENGINE, "tier", "window"
    ),
    "kvtierd_engine_since_hit_seconds": _gauge("Time since a tier had its last hit.", *_ENGINE, "tier"),
    "kvtierd_engine_failed_loads_total": _counter("Loads of KV from a tier that failed.", *_ENGINE),
    "kvtierd_engine_l3_verdict": _gauge(
        "1 for the verdict on whether the pool pays, 0 for the others.", *_ENGINE, "verdict"
    ),
    "kvtierd_engine_l3_hit_saving_seconds": _gauge(
        "TTFT that a hit saves against a like miss; negative for a loss.", *_ENGINE
    ),
    "kvtierd_engine_l3_net_saving_seconds": _gauge(
        "TTFT that the mean request saves; in a saturated engine, engine time.", *_ENGINE
    ),
    "kvtierd_engine_l3_miss_cost_seconds": _gauge("TTFT that a miss loses to the pool.", *_ENGINE),
    "kvtierd_engine_l3_saved_ratio": _gauge("Seconds of TTFT that the pool saves per second.", *_ENGINE),
    "kvtierd_engine_ttft_p50_seconds": _gauge("Time to first token, median of the last 5 minutes.", *_ENGINE),
    "kvtierd_engine_ttft_p95_seconds": _gauge(
        "Time to first token, 95th percentile of the last 5 minutes.", *_ENGINE
    ),
    "kvtierd_engine_l3_load_p95_seconds": _gauge(
        "Time of one load from L3, 95th percentile of the last 5 minutes.", *_ENGINE
    ),
    "kvtierd_engine_l3_load_keys_total": _counter("Keys asked for by loads from L3.", *_ENGINE),
    "kvtierd_engine_l3_saving_requests": _gauge(
        "Ended requests that keep device memory until L3 has taken their blocks.", *_ENGINE
    ),
    "kvtierd_engine_l3_saving_blocks": _gauge(
        "Blocks that finished requests hold until L3 has stored them.", *_ENGINE
    ),
    "kvtierd_engine_waiting_requests": _gauge("Requests in the engine's queue.", *_ENGINE),
    "kvtierd_engine_running_requests": _gauge("Requests that the engine works on.", *_ENGINE),
    "kvtierd_engine_l1_used_ratio": _gauge("Share of the engine's device cache in use.", *_ENGINE),
    "kvtierd_engine_l1_capacity_tokens": _gauge("Capacity of the engine's device cache.", *_ENGINE),
    "kvtierd_engine_l2_capacity_bytes": _gauge("Host memory of the engine's own second tier.", *_ENGINE),
    "kvtierd_engine_flagged_values_total": _counter(
        "Values in an engine's metrics that were dropped as implausible.", *_ENGINE
    ),
    # -- the pool; on the node that runs the MetaService
    "kvtierd_pool_age_seconds": _gauge("Age of the MetaService's newest answer."),
    "kvtierd_pool_predicted_hit_ratio": _gauge(
        "Predicted hit rate of a pool with this multiple of the DRAM.", "size"
    ),
    "kvtierd_pool_hung_seconds": _gauge("How long the MetaService has run without answering."),
    "kvtierd_pool_metrics_up": _gauge("1 while the MetaService's metrics can be read."),
    "kvtierd_pool_capacity_bytes": _gauge("DRAM of all segments."),
    "kvtierd_pool_used_bytes": _gauge("DRAM in use."),
    "kvtierd_pool_stored_keys": _gauge("Keys at present."),
    "kvtierd_pool_mean_value_bytes": _gauge("Bytes in use for each key."),
    "kvtierd_pool_evict_threshold_ratio": _gauge(
        "Use at which eviction begins (high) and ends (low).", "bound"
    ),
    "kvtierd_pool_segment_capacity_bytes": _gauge("Memory that a rank contributes to the pool.", *_SEGMENT),
    "kvtierd_pool_segment_used_bytes": _gauge("Used memory of a segment.", *_SEGMENT),
    "kvtierd_pool_evicted_keys_total": _counter("Keys evicted from DRAM."),
    "kvtierd_pool_allocations_total": _counter("Allocations asked for, one a key."),
    "kvtierd_pool_failed_allocations_total": _counter("Allocations that failed for lack of space."),
    "kvtierd_pool_looked_up_keys_total": _counter("Keys looked up."),
    "kvtierd_pool_found_keys_total": _counter("Keys looked up and found."),
    "kvtierd_pool_get_keys_total": _counter("Keys asked for with their values."),
    "kvtierd_pool_missed_get_keys_total": _counter("Keys that a get did not find."),
    "kvtierd_pool_failed_get_keys_total": _counter("Keys for which a get failed."),
    "kvtierd_pool_ssd_hits_total": _counter("Keys served from SSD."),
    "kvtierd_pool_rewarmed_bytes_total": _counter("Bytes brought back from SSD to DRAM."),
    "kvtierd_pool_flushed_bytes_total": _counter("Bytes written to SSD."),
    "kvtierd_pool_evicted_keys_per_second": _gauge("Keys evicted in a window, each second.", "window"),
    "kvtierd_pool_evicted_bytes_per_second": _gauge(
        "Bytes evicted per second, estimated from the mean size of a value.", "window"
    ),
    "kvtierd_pool_turnovers_per_hour": _gauge(
        "How often an hour the pool's whole content is evicted.", "window"
    ),
    "kvtierd_pool_log_errors_total": _counter("Error lines in the MetaService's log.", "kind"),
    "kvtierd_pool_log_evictions_total": _counter("Lines in the MetaService's log that report an eviction."),
    "kvtierd_pool_flagged_values_total": _counter(
        "Values in the MetaService's metrics that were dropped as implausible."
    ),
    # -- the SSD tier: the pool's on the master, disks on their own node
    "kvtierd_pool_flushed_keys_total": _counter("Keys written to SSD."),
    "kvtierd_pool_dram_hits_total": _counter("Keys served from DRAM."),
    "kvtierd_pool_ssd_capacity_bytes": _gauge("Size of the pool's working SSDs (L4)."),
    "kvtierd_pool_ssd_used_bytes": _gauge("SSD space in use, overhead included."),
    "kvtierd_pool_ssd_hit_ratio": _gauge("Keys served from SSD over keys that DRAM lacked.", "window"),
    "kvtierd_pool_ssd_failed_disks": _gauge("Disks that MemCache stopped using after I/O errors."),
    "kvtierd_ssd_on": _gauge("1 while a disk of this node is in use, 0 while it is off.", "device"),
    "kvtierd_ssd_size_bytes": _gauge("Size of the disk.", "device"),
    "kvtierd_ssd_written_bytes_total": _counter("Bytes that the kernel has written to the disk.", "device"),
    "kvtierd_ssd_healthy": _gauge("1 when the disk passes its SMART check.", "device"),
    "kvtierd_ssd_wear_ratio": _gauge("Used share of the disk's rated endurance.", "device"),
    "kvtierd_ssd_life_left_seconds": _gauge(
        "Time until that is used up, at the last day's rate of writes.", "device"
    ),
    # -- the gateway; on the nodes that run one
    "kvtierd_gateway_up": _gauge("1 while the gateway runs and its metrics can be read.", "unit"),
    "kvtierd_gateway_healthy_workers": _gauge("Engines that the gateway considers healthy.", "unit"),
    "kvtierd_gateway_running_requests": _gauge("Requests in flight through the gateway.", "unit"),
    "kvtierd_gateway_requests_total": _counter("Client requests that the gateway answered.", "unit"),
    "kvtierd_gateway_failed_requests_total": _counter("Requests answered with a 5xx status.", "unit"),
    "kvtierd_gateway_rejected_requests_total": _counter("Requests answered with status 429.", "unit"),
    "kvtierd_gateway_retries_total": _counter("Attempts that the gateway repeated.", "unit"),
    # -- the host
    "kvtierd_host_memory_available_bytes": _gauge("MemAvailable of the host."),
    "kvtierd_host_memory_capacity_bytes": _gauge("MemTotal of the host."),
    "kvtierd_host_headroom_bytes": _gauge("Memory that the settings keep free."),
    "kvtierd_host_room_bytes": _gauge("Memory available to one more pool holder."),
    "kvtierd_host_shm_free_bytes": _gauge("Free space in /dev/shm."),
    "kvtierd_host_added_holders": _gauge("Pool holders that were added at run time."),
    "kvtierd_host_hugepages_capacity_bytes": _gauge("Hugepages of a NUMA node.", "numa"),
    "kvtierd_host_hugepages_free_bytes": _gauge("Free hugepages of a NUMA node.", "numa"),
    "kvtierd_npu_smi_up": _gauge("1 while npu-smi answers as it should."),
    "kvtierd_npu_age_seconds": _gauge("Age of the last npu-smi listing."),
    "kvtierd_npu_healthy": _gauge("1 when npu-smi calls the die OK.", *_NPU),
    "kvtierd_npu_hbm_capacity_bytes": _gauge("Device memory of the die.", *_NPU),
    "kvtierd_npu_hbm_used_bytes": _gauge("Used device memory of the die.", *_NPU),
    # -- the cluster
    "kvtierd_cluster_master_known": _gauge("1 while this node knows who is the master."),
    "kvtierd_cluster_is_master": _gauge("1 on the master."),
    "kvtierd_cluster_epoch": _gauge("The term of the master."),
    "kvtierd_cluster_view_age_seconds": _gauge("Age of the master's last message."),
    "kvtierd_cluster_relay_processes": _gauge("Relay processes that run beside the endpoint."),
    "kvtierd_cluster_relay_failures_total": _counter("Relay processes that died, hung or did not start."),
    "kvtierd_peer_memory_available_bytes": _gauge("MemAvailable of another node, on the master.", "node"),
    "kvtierd_peer_room_bytes": _gauge("Memory available to one more pool holder on another node.", "node"),
    "kvtierd_peer_age_seconds": _gauge("Age of another node's last report.", "node"),
    # -- the exporter itself
    "kvtierd_exporter_left_out": _gauge("Units, segments and the like left out because there are too many."),
}
