"""The plugin of the simulated engine, which behaves as vllm-ascend does where restarts are concerned."""

import json

from kvtierd.base.foreign import DeadlineCalls
from kvtierd.drivers import BoundedDriver
from kvtierd.plan.model import LogProbe
from kvtierd.plugin_api import (
    API_VERSION,
    IDENTITY_MARK,
    EngineLaunch,
    EngineObservation,
    HttpCall,
    HttpProbe,
    KvInputs,
    Readiness,
    RestartPolicy,
)
from kvtierd.plugins import PluginInfo, PluginSet

PLUGIN = "simulated"
READY_LINE = "engine is ready"
FAILED_LOAD_LINE = "a load from the pool has failed"
FATAL_EXIT_CODE = 78


class SimulatedDriver:
    """``release`` is the plugin's version, and each version starts the engine with another environment."""

    name = PLUGIN
    api_version = API_VERSION
    default_port = 8100
    package = None
    versions = ""
    pool_options = ("--pool",)
    multi_host_options = ("--node-rank",)

    def __init__(self, release):
        self._release = release

    def launch(self, context):
        spans_hosts = context.args.get("spans-hosts")
        is_follower = _is_follower(context)
        option_file = context.args.get("config", "")
        argv = [context.python, "--model", context.model, "--identity", IDENTITY_MARK]
        argv += ["--config", option_file] if option_file else []
        argv += ["--served-name", context.args["served-name"]] if "served-name" in context.args else []
        argv += ["--pool", "on"] if context.local_conf_path else []
        argv += ["--node-rank", str(context.node_index)] if spans_hosts else []
        argv += ["--lookup-port", str(context.index)] if context.devices else []
        probe = LogProbe(contains=READY_LINE) if is_follower else HttpProbe(url=f"{context.url}/health")
        return EngineLaunch(
            argv=tuple(argv),
            env={"PLUGIN_RELEASE": str(self._release), **context.env},
            serves_http=not is_follower,
            clients=1 if context.local_conf_path else 0,
            kv_inputs=KvInputs(weights=(context.model,), option_file=option_file),
            on_failed_load="ignores",
            readiness=Readiness(probes=(probe,), deadline_seconds=120.0, interval_seconds=1.0),
            restart=RestartPolicy(fatal_exit_codes=(FATAL_EXIT_CODE,)),
        )

    def metrics_url(self, context):
        return None if _is_follower(context) else f"{context.url}/metrics"

    def observe(self, metrics_text):
        return EngineObservation(**json.loads(metrics_text))

    def read_line(self, line):
        return EngineObservation(failed_loads=1) if line.startswith(FAILED_LOAD_LINE) else None

    def served_names(self, model, args):
        return (args.get("served-name", model),)

    def generation(self, context):
        return HttpCall(path="/v1/completions", body={"model": context.model})

    def generated(self, body):
        return body.decode()

    def flush(self, context, tiers):
        if not context.args.get("flush"):
            raise ValueError("it has no route for a flush")
        return (HttpCall(path="/flush"),)

    def l3_switch(self, context, *, on):
        raise ValueError("it cannot switch its L3")


def _is_follower(context):
    return bool(context.args.get("spans-hosts")) and context.node_index > 0


def make_plugins(release):
    driver = SimulatedDriver(release)
    info = PluginInfo(PLUGIN, PLUGIN, str(release), drivers=(PLUGIN,))
    return PluginSet({PLUGIN: driver}, (info,), {PLUGIN: BoundedDriver(driver, DeadlineCalls())})
