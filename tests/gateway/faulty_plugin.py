"""The plugin that starts faulty_engine.py, and a node with many such engines."""

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from tests.support.gateway_clients import Answer, Load
from tests.support.gateway_lab import GatewayNode
from tests.support.nodes import SettingsData

PLUGIN = f"""
    from kvtierd.hookspecs import hookimpl
    from kvtierd.plan.engine import ProfileSource
    from kvtierd_refengine.plugin import RefengineDriver

    class Driver(RefengineDriver):
        name = "faulty"
        package = None

        def profile(self, version):
            return ProfileSource()

        def launch(self, context):
            program = {str(Path(__file__).with_name("faulty_engine.py"))!r}
            argv = (context.python, program, str(context.port), context.model)
            launch = super().launch(context.model_copy(update={{"role": "both"}}))
            return launch.model_copy(update={{"argv": argv, "handover": context.env.get("HANDOVER", "")}})

    @hookimpl
    def kvtierd_engine_drivers():
        return [Driver()]
"""


class ModelsNode(GatewayNode):
    """A gateway before ``replicas`` engines of each model. ``PLUGIN`` must be installed."""

    def __init__(self, models: Sequence[str], replicas: int, **options: Any) -> None:
        engine = {"plugin": "faulty", "args": {"l3": "off"}}
        super().__init__(engine=engine, count=len(models) * replicas, **options)
        self.models = models
        self.model_of = {name: models[number // replicas] for number, name in enumerate(self.engines)}
        engines = {name: {"model": model, "env": {"TOKEN": model}} for name, model in self.model_of.items()}
        self.configure({"engine": engines})

    def write_env(self, env: SettingsData, models: Sequence[str] = ()) -> None:
        """Writes these variables for the engines of these models, or of all."""
        names = [name for name, model in self.model_of.items() if model in (models or self.models)]
        self.configure({"engine": {name: {"env": env} for name in names}})

    def engines_in(self, state: str) -> list[str]:
        return [unit.name for unit in self.status().units if unit.kind == "engine" and unit.state == state]

    @contextlib.contextmanager
    def clients(self) -> Iterator[list[Answer]]:
        """Runs a client for each model. The list has their answers when the block has ended."""
        answers: list[Answer] = []
        loads = [
            Load(self.url, {"hi": 2 * model}, clients=1, pause_seconds=0.2, model=model)
            for model in self.models
        ]
        with contextlib.ExitStack() as stack:
            for load in loads:
                stack.enter_context(load).wait_for_more(1)
            yield answers
        for load in loads:
            answers += load.answers
