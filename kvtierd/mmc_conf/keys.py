"""The table of all conf keys of mmc-meta.conf and mmc-local.conf, by MemCache release.

Where the facts come from:

* which file knows a key, its type, its range and its choices: the parsers of the PyPI wheels 1.0.0 to 1.0.4,
  1.1.0 to 1.1.6, 1.2.0, 1.2.1 and 1.3.0 were run with each key and values of the wrong type, too small and too big, and
  their answers read. ``since`` and ``until`` are therefore exact to the patch;
* defaults: ``MetaConfig`` and ``LocalConfig`` of the wheels from 1.1.0 on, the sample files in the wheels, and for
  1.0 upstream's memcache_config.md of that time. The defaults of the eviction thresholds (70/60 before 1.1.0) were
  measured by setting one of the two;
* hot reload: measured on 1.3.0. That 1.1.3 to 1.2.1 reload the addresses of the local file is inferred from their
  ``dynamic_config`` keys;
* ``ubsio.*``: the names are those in libbio_server.so of 1.2.0 and 1.3.0, types, ranges and defaults are those of
  UBS IO's configuration reference for one host. From 1.2 on, MemCache accepts any ``ubsio.*`` key unchecked, also in
  the meta file, where it does nothing;
* ``ock.mmc.rewarm.dram_watermark`` exists in 1.2.0 only. No other ``ock.mmc.rewarm.*`` key was ever released;
* what came with 1.5: vllm-ascend's manual and recipes. They name only some of its keys.
"""

from dataclasses import replace

from kvtierd.mmc_conf.keyspec import (
    INT32_MAX,
    LAST_1_1,
    V1_0,
    V1_0_1,
    V1_0_2,
    V1_1,
    V1_1_3,
    V1_2,
    V1_2_1,
    V1_3,
    V1_5,
    FileKind,
    KeySpec,
    ValueType,
)
from kvtierd.mmc_conf.versions import MmcVersion

_BOTH: tuple[FileKind, ...] = ("meta", "local")
_META: tuple[FileKind, ...] = ("meta",)
_LOCAL: tuple[FileKind, ...] = ("local",)
_TLS_PATH_MAX_BYTES = 255
_LOG_PATH_MAX_BYTES = 1023
_LOG_TARGETS = ("screen", "file", "both")

PROTOCOLS_1_0 = ("host_rdma", "host_urma", "host_tcp", "device_rdma", "device_sdma")
PROTOCOLS_1_0_2 = (*PROTOCOLS_1_0, "host_shm")
PROTOCOLS_1_2 = (*PROTOCOLS_1_0_2, "device_urma", "device_uboe")
PROTOCOLS_1_5 = tuple(name for name in PROTOCOLS_1_2 if name != "device_uboe")


def _fixed_default(default: str | None) -> tuple[tuple[MmcVersion, str | None], ...]:
    """Returns ``KeySpec.defaults`` for a default that is the same in every release."""
    return ((V1_0, default),)


def _bool_spec(name: str, kinds: tuple[FileKind, ...], since: MmcVersion, default: str = "false") -> KeySpec:
    return KeySpec(name, kinds, ValueType.BOOL, since, defaults=_fixed_default(default))


def _int_spec(
    name: str,
    kinds: tuple[FileKind, ...],
    since: MmcVersion,
    low: int,
    high: int,
    default: int | None,
) -> KeySpec:
    text = None if default is None else str(default)
    return KeySpec(name, kinds, ValueType.INT, since, defaults=_fixed_default(text), low=low, high=high)


def _choice_spec(
    name: str, kinds: tuple[FileKind, ...], since: MmcVersion, choices: tuple[str, ...], default: str
) -> KeySpec:
    return KeySpec(
        name, kinds, ValueType.ENUM, since, defaults=_fixed_default(default), choices=((V1_0, choices),)
    )


def _text_spec(name: str, kinds: tuple[FileKind, ...], since: MmcVersion, default: str = "") -> KeySpec:
    return KeySpec(name, kinds, ValueType.TEXT, since, defaults=_fixed_default(default))


def _tls_specs(
    prefix: str, kinds: tuple[FileKind, ...], since: MmcVersion, *, package: bool = True
) -> tuple[KeySpec, ...]:
    """Returns the specs of one TLS block: its ``enable`` switch and its paths, ``package.path`` only with ``package``.

    Private key, certificate and CA must be real files, no symbolic links.
    """
    names = [name for name in TLS_FILES if package or name != "package.path"]
    return (
        _bool_spec(f"{prefix}.enable", kinds, since),
        *(
            KeySpec(
                f"{prefix}.{name}",
                kinds,
                ValueType.PATH,
                since,
                defaults=_fixed_default(""),
                max_bytes=_TLS_PATH_MAX_BYTES,
            )
            for name in names
        ),
    )


# Below each of the prefixes, beside "enable".
TLS_FILES = (
    "ca.path",
    "ca.crl.path",
    "cert.path",
    "key.path",
    "key.pass.path",
    "package.path",
    "decrypter.path",
)
TLS_PREFIXES = (
    "ock.mmc.tls",
    "ock.mmc.config_store.tls",
    "ock.mmc.metrics.tls",
    "ock.mmc.local_service.hcom.tls",
)
"""The TLS blocks. A block that is on needs ``ca.path``, ``cert.path`` and ``key.path``."""

_SHARED_KEYS = (
    # must be the same in both files; a live change reaches full clients only, at their next reconnect
    KeySpec(
        "ock.mmc.meta_service_url",
        _BOTH,
        ValueType.URL,
        defaults=_fixed_default("tcp://127.0.0.1:5000"),
        hot_since={"local": V1_1_3},
    ),
    KeySpec(
        "ock.mmc.log_level",
        _BOTH,
        ValueType.ENUM,
        defaults=_fixed_default("info"),
        choices=((V1_0, ("debug", "info", "warn", "error")),),
        hot_since={"meta": V1_3},
    ),
    *_tls_specs("ock.mmc.tls", _BOTH, V1_0),
    *_tls_specs("ock.mmc.config_store.tls", _BOTH, V1_0),
    # the SSD tier of 1.1
    KeySpec(
        "ock.mmc.ubs_io.enable",
        _BOTH,
        ValueType.BOOL,
        V1_1,
        LAST_1_1,
        _fixed_default("false"),
    ),
)

_META_KEYS = (
    # the local file calls it ock.mmc.local_service.config_store_url
    KeySpec(
        "ock.mmc.meta_service.config_store_url",
        _META,
        ValueType.URL,
        defaults=_fixed_default("tcp://127.0.0.1:6000"),
    ),
    # HTTP without authentication that can also write: keep it on loopback
    KeySpec(
        "ock.mmc.meta_service.metrics_url",
        _META,
        ValueType.METRICS_URL,
        defaults=((V1_0, "127.0.0.1:8000"), (V1_0_1, "http://127.0.0.1:8000")),
    ),
    # the election of MemCache on Kubernetes; kvtierd has its own
    _bool_spec(
        "ock.mmc.meta.ha.enable",
        _META,
        V1_0,
    ),
    # MemCache appends /logs; a relative path is taken from the directory above Python's bin
    KeySpec(
        "ock.mmc.log_path",
        _META,
        ValueType.PATH,
        defaults=((V1_0, "."), (V1_0_1, "/var/log/memcache_hybrid")),
        max_bytes=_LOG_PATH_MAX_BYTES,
    ),
    # MB
    _int_spec("ock.mmc.log_rotation_file_size", _META, V1_0, 1, 500, 20),
    _int_spec("ock.mmc.log_rotation_file_count", _META, V1_0, 1, 50, 50),
    # per cent of the capacity; 1.0 also takes 100, which means no eviction before the pool is full
    KeySpec(
        "ock.mmc.evict_threshold_high",
        _META,
        ValueType.INT,
        defaults=((V1_0, "70"), (V1_1, "90")),
        low=1,
        high=99,
        hot_since={"meta": V1_3},
    ),
    # per cent of the capacity; must be below evict_threshold_high
    KeySpec(
        "ock.mmc.evict_threshold_low",
        _META,
        ValueType.INT,
        defaults=((V1_0, "60"), (V1_1, "80")),
        low=1,
        high=98,
        hot_since={"meta": V1_3},
    ),
    replace(
        _choice_spec("ock.mmc.log_output_target", _META, V1_2, _LOG_TARGETS, "file"),
        defaults=((V1_0, "file"), (V1_5, "both")),
    ),
    # the MetaService refuses ranks beyond it
    _int_spec("ock.mmc.local_service.world_size", _META, V1_5, 1, 1024, 256),
    # milliseconds that a blob stays leased to a reader or writer
    KeySpec(
        "ock.mmc.meta.lease_ttl_ms",
        _META,
        ValueType.INT,
        V1_2,
        defaults=_fixed_default("10000"),
        low=1,
        high=INT32_MAX,
        hot_since={"meta": V1_3},
    ),
    # 0 turns it off
    _int_spec("ock.mmc.meta_service.metrics_report_interval_seconds", _META, V1_2, 0, 86400, 30),
    *_tls_specs("ock.mmc.metrics.tls", _META, V1_2),
    _bool_spec("ock.mmc.kv_events.enable", _META, V1_2),
    KeySpec("ock.mmc.kv_events.endpoint", _META, ValueType.ENDPOINT, V1_2, defaults=_fixed_default("")),
    _text_spec("ock.mmc.kv_events.model_name", _META, V1_2),
    _text_spec("ock.mmc.kv_events.tenant_id", _META, V1_2, "default"),
    _int_spec("ock.mmc.kv_events.block_size", _META, V1_2, -INT32_MAX - 1, INT32_MAX, 0),
    _int_spec("ock.mmc.kv_events.queue_capacity", _META, V1_2, -INT32_MAX - 1, INT32_MAX, 65536),
    _bool_spec("ock.mmc.kv_events.hash_as_int", _META, V1_2, "true"),
    _int_spec("ock.mmc.kv_events.transport", _META, V1_3, 0, 0, 0),
    _int_spec("ock.mmc.storage.pending_wait.timeout", _META, V1_2, 1, 60000, None),
    _bool_spec("ock.mmc.storage.prefetch.enabled", _META, V1_2),
    _int_spec("ock.mmc.storage.async_flush.batch_limit", _META, V1_2_1, 8, 1024, None),
    _int_spec("ock.mmc.storage.async_flush.interval_ms", _META, V1_2_1, 200, 1000, None),
    # gone in 1.2.1
    KeySpec(
        "ock.mmc.meta.backup.enable",
        _META,
        ValueType.BOOL,
        V1_1_3,
        V1_2,
        _fixed_default("false"),
    ),
    # gone in 1.2.1, though vllm-ascend's sample still sets it; must be above evict_threshold_high
    KeySpec(
        "ock.mmc.rewarm.dram_watermark",
        _META,
        ValueType.INT,
        V1_2,
        V1_2,
        low=5,
        high=95,
    ),
    _int_spec("ock.mmc.evict_check_interval_seconds", _META, V1_3, 0, 86400, 5),
    _int_spec("ock.mmc.evict_yield_interval", _META, V1_3, 0, 100000, 0),
    _int_spec("ock.mmc.evict_yield_duration_us", _META, V1_3, 0, 10000, 100),
    _int_spec("ock.mmc.defrag_evict_threshold", _META, V1_3, 1, 99, 70),
    _bool_spec("ock.mmc.meta_service.alloc.max_value_mode.enabled", _META, V1_3),
    _choice_spec("ock.mmc.meta_service.lru_type", _META, V1_3, ("lru", "sharded_lru"), "sharded_lru"),
    # a power of two
    _int_spec("ock.mmc.meta_service.lru_shard_count", _META, V1_3, 1, 1024, 16),
    replace(
        _choice_spec(
            "ock.mmc.meta_service.storage.metadata_mode",
            _META,
            V1_3,
            ("aggregated", "separated"),
            "aggregated",
        ),
        case_sensitive=True,
    ),
    _bool_spec("ock.mmc.zmq.enable_curve", _META, V1_3),
    replace(_text_spec("ock.mmc.zmq.private_key", _META, V1_3), max_bytes=40, secret=True),
    replace(_text_spec("ock.mmc.zmq.public_key", _META, V1_3), max_bytes=40),
    _bool_spec("ock.mmc.dynamic_config.enable", _META, V1_3, "true"),
    # seconds
    _int_spec("ock.mmc.dynamic_config.interval", _META, V1_3, 1, 300, 5),
)

_LOCAL_KEYS = (
    # must be ock.mmc.meta_service.config_store_url of the meta file
    KeySpec(
        "ock.mmc.local_service.config_store_url",
        _LOCAL,
        ValueType.URL,
        defaults=_fixed_default("tcp://127.0.0.1:6000"),
        hot_since={"local": V1_1_3},
    ),
    # the maximum number of ranks; a change needs a restart of the MetaService
    KeySpec(
        "ock.mmc.local_service.world_size",
        _LOCAL,
        ValueType.INT,
        defaults=((V1_0, "16"), (V1_1, "256")),
        low=1,
        high=1024,
    ),
    KeySpec(
        "ock.mmc.local_service.protocol",
        _LOCAL,
        ValueType.ENUM,
        choices=(
            (V1_0, PROTOCOLS_1_0),
            (V1_0_2, PROTOCOLS_1_0_2),
            (V1_2, PROTOCOLS_1_2),
            (V1_5, PROTOCOLS_1_5),
        ),
        list_since=V1_5,
        case_sensitive=True,
        required=(V1_0, None),
    ),
    # each rank adds its number to the port
    KeySpec(
        "ock.mmc.local_service.hcom_url",
        _LOCAL,
        ValueType.URL,
        defaults=_fixed_default("tcp://127.0.0.1:7000"),
        min_port=1024,
    ),
    # per rank, not per host
    KeySpec(
        "ock.mmc.local_service.dram.size",
        _LOCAL,
        ValueType.SIZE,
        required=(V1_0, None),
    ),
    KeySpec(
        "ock.mmc.local_service.hbm.size",
        _LOCAL,
        ValueType.SIZE,
        defaults=_fixed_default("0"),
        required=(V1_0, V1_0),
    ),
    # the largest dram.size of all ranks; without it a rank takes its own dram.size
    KeySpec(
        "ock.mmc.local_service.max.dram.size",
        _LOCAL,
        ValueType.SIZE,
        V1_1,
    ),
    # the largest hbm.size of all ranks
    KeySpec(
        "ock.mmc.local_service.max.hbm.size",
        _LOCAL,
        ValueType.SIZE,
        V1_1,
    ),
    *_tls_specs("ock.mmc.local_service.hcom.tls", _LOCAL, V1_0, package=False),
    # the SSD tier, with the ubsio.* keys
    _bool_spec("ock.mmc.local_service.storage.enabled", _LOCAL, V1_2),
    _bool_spec("ock.mmc.local_service.dram.best_effort.enabled", _LOCAL, V1_2),
    _text_spec("ock.mmc.local_service.backend_id", _LOCAL, V1_2),
    # MemCache fills it in itself
    _text_spec("ock.mmc.local_service.config_store_url_domain", _LOCAL, V1_2),
    replace(
        _text_spec("ock.mmc.local_service.tag", _LOCAL, V1_3),
        form=(r"\w{1,30}", "up to 30 of A-Z, a-z, 0-9 and _"),
    ),
    replace(
        _text_spec("ock.mmc.local_service.tag_op_info", _LOCAL, V1_3),
        max_bytes=255,
        form=(r"(\w{1,30}:[^:,]+:\w{1,30}(, ?|$))+", "TAG:PROTOCOL:TAG, or several with commas between"),
    ),
    _text_spec("ock.mmc.local_service.deployment_mode", _LOCAL, V1_5),
    _choice_spec("ock.mmc.log_output_target", _LOCAL, V1_5, _LOG_TARGETS, "both"),
    _int_spec("ock.mmc.client.retry_milliseconds", _LOCAL, V1_0, 0, 600000, 0),
    # does not bound calls to a MetaService that hangs
    _int_spec(
        "ock.mmc.client.timeout.seconds",
        _LOCAL,
        V1_0,
        1,
        600,
        60,
    ),
    _int_spec("ock.mmc.client.read_thread_pool.size", _LOCAL, V1_0, 1, 64, 32),
    _int_spec("ock.mmc.client.write_thread_pool.size", _LOCAL, V1_0, 1, 64, 4),
    KeySpec(
        "ock.mmc.client.aggregate.io", _LOCAL, ValueType.BOOL, defaults=((V1_0, "false"), (V1_1, "true"))
    ),
    _int_spec("ock.mmc.client.aggregate.num", _LOCAL, V1_1, 1, 131072, 122),
    KeySpec(
        "ock.mmc.client.batch_option.chunk.size", _LOCAL, ValueType.SIZE, V1_2, defaults=_fixed_default("8MB")
    ),
    _int_spec("ock.mmc.client.batch_option.chunk.count", _LOCAL, V1_2, 1, 64, 3),
    _bool_spec("ock.mmc.dynamic_config.enable", _LOCAL, V1_1_3, "true"),
    # seconds
    _int_spec("ock.mmc.dynamic_config.interval", _LOCAL, V1_1_3, 1, 300, 5),
)

# Known by name only: taken from the library, not described anywhere.
_UNDESCRIBED_UBSIO_KEYS = (
    "cm.copy_num",
    "cm.initial.nodes_count",
    "cm.pts_count",
    "cm.register_perm_timeout_sec",
    "cm.register_timeout_sec",
    "cm.zk_host",
    "net.data.ip_mask",
    "net.data.listen_port",
    "net.data.protocol",
    "net.data.segment_size",
    "net.ipc.data.busy_polling_mode",
    "net.ipc.data.workers_count",
    "net.request.executor.queue.size",
    "net.request.executor.thread.num",
    "net.rpc.data.busy_polling_mode",
    "net.rpc.data.workers_count",
    "net.tls.ca.cert.path",
    "net.tls.ca.crl.path",
    "net.tls.server.cert.path",
    "net.tls.server.decrypter.lib.path",
    "net.tls.server.key.pass.path",
    "net.tls.server.key.path",
    "net.tls.server.ssl.lib.dir",
    "prometheus.enable",
    "prometheus.exposer",
    "prometheus.scrape_interval_sec",
    "underfs.ceph.cfg.path",
    "underfs.ceph.cluster",
    "underfs.ceph.pool",
    "underfs.ceph.user",
    "underfs.hdfs.name_node",
    "underfs.hdfs.working_path",
    "wcache.compaction_threshold",
    "wcache.negotiate.delay",
    "wcache.partition_count",
    "work.io.alignsize",
    "work.net.timeout",
    "work.scene",
    "cache.mem_read_write_ratio",
    "cache.disk_read_write_ratio",
)

# The SSD tier. UBS IO silently drops a key that it does not know, so an unknown one is an error here.
_UBSIO_KEYS = (
    # block devices separated by colons; nothing else may use them; without one only memory is used
    _text_spec("ubsio.disk.path", _LOCAL, V1_2),
    # GB for each process that has DRAM
    _int_spec("ubsio.mem.size_in_gb", _LOCAL, V1_2, 0, 3072, 10),
    # how many processes of this host have DRAM
    _int_spec("ubsio.standalone.device_count", _LOCAL, V1_2, 0, 16, 0),
    # wipes the disks at every start
    _bool_spec("ubsio.standalone.force_new_disk", _LOCAL, V1_2),
    _int_spec("ubsio.segment.size_in_mb", _LOCAL, V1_2, 1, 16, 4),
    _int_spec("ubsio.sdkmem.size_in_mb", _LOCAL, V1_2, 0, 4194304, 0),
    _choice_spec("ubsio.log.level", _LOCAL, V1_2, ("error", "warn", "info", "debug", "trace"), "info"),
    _bool_spec("ubsio.net.tls.enable.switch", _LOCAL, V1_2),
    _bool_spec("ubsio.trace.enable", _LOCAL, V1_2, "true"),
    _bool_spec("ubsio.data.crc.enable", _LOCAL, V1_2),
    _bool_spec("ubsio.cache.qos.enable", _LOCAL, V1_2),
    _bool_spec("ubsio.cli_tools.enable", _LOCAL, V1_2),
    _int_spec("ubsio.wcache.evict_water_level", _LOCAL, V1_2, 0, 100, 0),
    _int_spec("ubsio.wcache.disk_evict_water_level", _LOCAL, V1_2, 0, 100, 90),
    _int_spec("ubsio.rcache.evict_water_level", _LOCAL, V1_2, 0, 100, 90),
    _choice_spec("ubsio.bdm.io_engine", _LOCAL, V1_2, ("sync", "io_uring"), "sync"),
    _int_spec("ubsio.bdm.batch_read.window_keys", _LOCAL, V1_2, 1, 1024, 128),
    _int_spec("ubsio.bdm.batch_read.window_bytes_mb", _LOCAL, V1_2, 1, 1024, 64),
    _int_spec("ubsio.bdm.batch_read.temp_pool_mb", _LOCAL, V1_2, 0, 65535, 0),
    # seconds
    _int_spec("ubsio.work.io.timeout", _LOCAL, V1_2, 60, 300, 60),
    _int_spec("ubsio.batchget.thread.num", _LOCAL, V1_2, 8, 512, 32),
    # "local" is not in the reference, but 1.3.0 has underfs.local.root_path.
    _choice_spec("ubsio.underfs.file_system_type", _LOCAL, V1_2, ("none", "ceph", "hdfs", "local"), "none"),
    KeySpec("ubsio.bdm.batch_read.pipeline_depth", _LOCAL, ValueType.TEXT, V1_2, V1_2_1),
    KeySpec("ubsio.bdm.batch_read.standalone.use_scratch_pool", _LOCAL, ValueType.TEXT, V1_2, V1_2_1),
    KeySpec(
        "ubsio.standalone.device_id_gather_timeout_sec",
        _LOCAL,
        ValueType.INT,
        V1_2,
        V1_2_1,
        low=1,
        high=INT32_MAX,
    ),
    _int_spec("ubsio.batch_read.pipeline_depth", _LOCAL, V1_3, 1, 64, 4),
    _bool_spec("ubsio.batch_read.standalone.use_scratch_pool", _LOCAL, V1_3, "true"),
    KeySpec("ubsio.batch_read.copy_workers", _LOCAL, ValueType.TEXT, V1_3),
    KeySpec("ubsio.bdm.io_uring.sqpoll_mode", _LOCAL, ValueType.TEXT, V1_3),
    KeySpec("ubsio.bdm.sync.worker_num", _LOCAL, ValueType.TEXT, V1_3),
    KeySpec("ubsio.log.path", _LOCAL, ValueType.TEXT, V1_3),
    KeySpec("ubsio.underfs.batch_read.worker_num", _LOCAL, ValueType.TEXT, V1_3),
    KeySpec("ubsio.underfs.local.root_path", _LOCAL, ValueType.TEXT, V1_3),
    KeySpec("ubsio.underfs.root_path", _LOCAL, ValueType.TEXT, V1_5),
    KeySpec("ubsio.underfs.eviction.policy", _LOCAL, ValueType.TEXT, V1_5),
    *(KeySpec(f"ubsio.{name}", _LOCAL, ValueType.TEXT, V1_2) for name in _UNDESCRIBED_UBSIO_KEYS),
)

CONF_KEYS: tuple[KeySpec, ...] = (*_SHARED_KEYS, *_META_KEYS, *_LOCAL_KEYS, *_UBSIO_KEYS)
"""Every conf key of every release. A name can occur twice, once for each file."""
