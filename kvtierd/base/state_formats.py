"""The format of every stored JSON file, and the consequence of losing it. ``docs/stored-files.md`` lists them.

A format is changed by a migration (``StateFormat``) and a sample of the new version in ``tests/compat/stored``. A field that
readers can do without needs neither.
"""

from kvtierd.base.migrations import (
    migrate_engine_parts,
    migrate_gateway_workers,
    migrate_identities,
    migrate_plan,
    migrate_restarts,
    migrate_unit,
)
from kvtierd.base.state_file import StateFormat

# In [paths] state
PLAN = StateFormat(
    "plan.json",
    holds="the plan in force",
    when_lost="units that run go on as they are until there is a new plan",
    migrations=(migrate_plan,),
)
HISTORY = StateFormat(
    "history.json",
    holds="the settings that the node was given and how they fared, the cluster's revisions, and what each unit has"
    " served and failed with",
    when_lost="what runs counts as good, a rollback can return only to later settings, and the peers bring the newest"
    " revision again",
)
HUGEPAGES = StateFormat(
    "hugepages.json",
    holds="how many hugepages kvtierd has added on this host",
    when_lost="all present hugepages count as those of others, and none are given back",
)
TRIAL = StateFormat(
    "trial/record.json",
    holds="what a running or killed trial has made outside its directory",
    when_lost="its units are still stopped; a container or shared memory that has outlived them stays",
)
DISKS = StateFormat(
    "disks.json",
    holds="the disks that were prepared for the SSD tier, by WWID or serial number",
    when_lost="every disk is refused until it is prepared again",
)
ADJUSTMENTS = StateFormat(
    "adjustments.json",
    holds="thresholds, pool holders and engines' sizes that actions have changed, and disks that are turned off",
    when_lost="thresholds, pool holders, engines' sizes and disks are as the settings say",
    numbered=False,
)
DECIDER = StateFormat(
    "decider.json",
    holds="what the policy has done and may still do",
    when_lost="the policy does nothing for one cool-down",
)
POOL_STATE = StateFormat(
    "tier.json",
    holds="whether the MetaService shut down cleanly",
    when_lost="its last shutdown counts as a crash",
    numbered=False,
)
L3_DETACHED = StateFormat(
    "l3-detached.json",
    holds="engines whose L3 was detached",
    when_lost="all engines count as having their L3",
    numbered=False,
)
HEALING = StateFormat(
    "healing.json",
    holds="which engines may hold wrong blocks, and which of their failed loads were counted or stay unconfirmed",
    when_lost="only the peers and the ends of the engines' logs tell of wrong blocks",
)
HIT_PROOFS = StateFormat(
    "hit-proofs.json",
    holds="the last proof of each engine's hits, and the key of its probes",
    when_lost="an engine with a guard is proved anew; any other that was convicted gets the pool again at its next start",
)
CLOSED_PORTS = StateFormat(
    "closed-ports.json",
    holds="the ports that the packet filter closes here and on peers, and the accounts in the units' containers",
    when_lost="they are found again",
)
LOG_POSITIONS = StateFormat(
    "log-positions.json",
    holds="how far MemCache's logs were read",
    when_lost="logs are followed from their ends",
    numbered=False,
)
CLIENTS_RECONNECTED = StateFormat(
    "returned.json",
    holds="up to which master all clients have reconnected",
    when_lost="the clients are checked again",
    numbered=False,
)
DIRECT_CLIENTS_MASTER = StateFormat(
    "direct.json",
    holds="the master that clients without an endpoint were directed to",
    when_lost="they are directed to it again",
    numbered=False,
)
VOTER_EPOCH = StateFormat(
    "cluster/epoch.json",
    holds="the last epoch that this voter has granted",
    when_lost="damaged: refused; gone: it votes again when the other voters have reported the epoch",
    sealed=True,
)
SEEN_EPOCH = StateFormat(
    "cluster/seen-epoch.json",
    holds="the last master that this node has followed",
    when_lost="damaged: refused; gone: the voters are trusted",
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
    when_lost="new clients do not wait for earlier ones, and in a cluster the daemon sets the master again",
)
GATEWAY_WORKERS = StateFormat(
    "gateway-workers.json",
    holds="the engines that each node last reported for the gateway",
    when_lost="engines are listed again when their nodes have proven and reported them",
    migrations=(migrate_gateway_workers,),
)
IDENTITIES = StateFormat(
    "identities.json",
    holds="hashes of weight files, and the identity in each engine's keys",
    when_lost="the files are read again, and an engine that has no pool needs a restart to get it",
    migrations=(migrate_identities,),
)
TRAFFIC = StateFormat(
    "traffic.json",
    holds="which models were in use, their outages, and the names that were retired",
    when_lost="refusals count as an outage only after the next change",
)
MAINTENANCE = StateFormat(
    "maintenance.json",
    holds="which hosts of the cluster are out for maintenance",
    when_lost="the peers tell it again",
)

# In [paths] runtime, gone after a reboot
STOPPED_BY_OPERATOR = StateFormat(
    "stopped-by-operator.json",
    holds="units that an operator has stopped",
    when_lost="nothing counts as stopped by hand",
    numbered=False,
)
RESTARTS = StateFormat(
    "restarts.json",
    holds="the automatic restarts of each unit, and whether an apply has restarts left",
    when_lost="the counts begin at 0, and remaining restarts wait for another apply",
    migrations=(migrate_restarts,),
)
BOOT = StateFormat(
    "boot.json",
    holds="that a daemon has started since the boot, and whether it runs earlier settings in place of an invalid file",
    when_lost="the next start with an invalid file fails",
)
STARTED_SPEC = StateFormat(
    "started-*.json",
    holds="the specification and the release that a unit was started with",
    when_lost="the unit is probed and stopped as the plan in force says",
    migrations=(migrate_unit,),
)
GATEWAY_ACCESS = StateFormat(
    "gateway-access.json",
    holds="the address that the gateway was started with, and digests of its keys and certificate",
    when_lost="the gateway counts as having the keys that its files hold now",
)
LOG_TAGS = StateFormat(
    "log-tags.json",
    holds="the tag that each engine writes before its log records",
    when_lost="a logged failed load counts only with a sign outside the log, until the engine's next start",
)
READY_MEMORY = StateFormat(
    "ready-memory.json",
    holds="the host memory that each unit had when it became ready",
    when_lost="the growth of units counts from now",
)
ENGINE_PARTS = StateFormat(
    "engine-parts.json",
    holds="which runs of a multi-host engine's parts belong together, and the last start or stop of an operator",
    when_lost="the parts that run now count as belonging together",
    migrations=(migrate_engine_parts,),
)
CONTAINER_PROCESS = StateFormat(
    "container-*.json",
    holds="the first process of a unit's container, for a daemon that starts while docker's is away",
    when_lost="docker is asked",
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
    holds="the options that installed engines reported",
    when_lost="they are asked again",
)
ENVIRONMENTS = StateFormat(
    "environments.json",
    holds="what images and CANN's scripts last answered",
    when_lost="they are asked again",
)
