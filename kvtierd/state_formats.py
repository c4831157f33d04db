"""Every JSON file that kvtierd keeps: what it holds, and what follows when it is lost. ``docs/stored-files.md`` shows them.

A format is changed by a migration (``StateFormat``) and a sample of the new version in ``tests/compat/stored``. A field that
readers can do without needs neither.
"""

from __future__ import annotations

from kvtierd.state_file import StateFormat

# In [paths] state
PLAN = StateFormat(
    "plan.json",
    holds="the plan in force",
    when_lost="units that run go on as they are until there is a new plan",
    numbered=False,
)
HUGEPAGES = StateFormat(
    "hugepages.json",
    holds="how many hugepages kvtierd has added on this host",
    when_lost="all present hugepages count as those of others, and none are given back",
)
ADJUSTMENTS = StateFormat(
    "adjustments.json",
    holds="thresholds and pool holders that actions have changed",
    when_lost="thresholds and pool holders are as the settings say",
    numbered=False,
)
DECIDER = StateFormat(
    "decider.json",
    holds="what the policy has done and may still do",
    when_lost="the policy does nothing for one cool-down",
)
TIER = StateFormat(
    "tier.json",
    holds="whether the MetaService ended in order",
    when_lost="its last end counts as not in order, and the pool is emptied",
    numbered=False,
)
L3_DETACHED = StateFormat(
    "l3-detached.json",
    holds="engines whose L3 was taken off",
    when_lost="all engines count as having their L3",
    numbered=False,
)
LOG_POSITIONS = StateFormat(
    "log-positions.json",
    holds="how far MemCache's logs were read",
    when_lost="logs are followed from their ends",
    numbered=False,
)
RETURNED = StateFormat(
    "returned.json",
    holds="up to which master all clients have reconnected",
    when_lost="it is looked at anew",
    numbered=False,
)
DIRECT = StateFormat(
    "direct.json",
    holds="to which master clients without an endpoint were led",
    when_lost="they are led there again",
    numbered=False,
)
VOTER_EPOCH = StateFormat(
    "cluster/epoch.json",
    holds="the last epoch that this voter has granted",
    when_lost="damaged: refused; gone: it votes again when the other voters have told it the epoch",
    sealed=True,
)
SEEN_EPOCH = StateFormat(
    "cluster/seen-epoch.json",
    holds="the last master that this node has followed",
    when_lost="damaged: refused; gone: the voters' word counts",
    sealed=True,
)
MASTER = StateFormat(
    "cluster/master.json",
    holds="the master, in mode static",
    when_lost="damaged: refused; gone: the other nodes are asked",
    sealed=True,
)
ENDPOINT = StateFormat(
    "endpoint-state.json",
    holds="the endpoint's clients and the epoch of its master; outside a cluster in [paths] runtime",
    when_lost="new clients do not wait for earlier ones, and in a cluster the daemon names the master anew",
)

# In [paths] runtime, gone after a reboot
STOPPED = StateFormat(
    "stopped-by-operator.json",
    holds="units that an operator has stopped",
    when_lost="nothing counts as stopped by hand",
    numbered=False,
)
STARTED_SPEC = StateFormat(
    "started-*.json",
    holds="the specification that a unit was started with",
    when_lost="the unit is probed and stopped as the plan in force says",
)
SHIM_RECORD = StateFormat(
    "units/*/record.json",
    holds="a unit without systemd: its process, and how it ended",
    when_lost="its shim is asked",
)
SYSTEMD_RECORD = StateFormat(
    "systemd/*.json",
    holds="how a unit under systemd ended",
    when_lost="how it ended is not known",
)

# In the cache directory
ENGINE_PROFILES = StateFormat(
    "engine-profiles.json",
    holds="what installed engines have said of their options",
    when_lost="they are asked again",
)
