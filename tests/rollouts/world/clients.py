"""The clients of each model, a scanner, and what gateway and engines count of them."""

import collections
import itertools
import json
from urllib.parse import urlsplit

from kvtierd.gateway.relay.choice import Chooser, Lane, hash_blocks
from kvtierd.gateway.relay.config import RelayFacts
from tests.rollouts.layout import FIRST_PORT, model_path
from tests.rollouts.world.runs import option_of

NO_CONNECTION = "no connection"
MADE_UP_NAME = "made-up"
SCANNER_PAUSE_TICKS = 3
SYSTEM_PROMPT = b"You are a careful assistant. " * 300
ONE_PROMPT_REQUESTS = 10  # in a tick, so that a third of them is enough for a verdict


class Router:
    """The relay's own choice of an engine, for requests that share a system prompt and end at once."""

    def __init__(self):
        self._chooser = Chooser()
        self._lanes = {}  # by run, since a new one has an empty L1

    def choose(self, model, runs_by_url, facts):
        for url, run in runs_by_url.items():
            if run not in self._lanes:
                self._lanes[run] = Lane(url, has_pool=url not in facts.without_pool)
                self._chooser.size_pool(self._lanes.values())
            self._lanes[run].is_on_trial = url in facts.on_trial
        lanes = [self._lanes[run] for run in runs_by_url.values()]
        ticket = self._chooser.place(lanes, hash_blocks(model, [SYSTEM_PROMPT]))
        ticket.close()
        return runs_by_url[ticket.lane.name]


class Clients:
    """Each model's client sends a request in each tick: to the gateway, or without one to each engine's address.

    Attributes:
        answers: By model, the time and the status of each request.
        retired_models: Those whose clients the operator has given up.
    """

    def __init__(self, world):
        self.answers = collections.defaultdict(list)
        self.retired_models = set()
        self.paused_until_seconds = 0.0
        self._world = world
        self._ticks = itertools.count()
        self._router = Router() if "one-prompt" in world.layout.features else None

    def send_requests(self):
        world = self._world
        if world.now_seconds < self.paused_until_seconds:
            return
        tick = next(self._ticks)
        for model, send in self._routes(tick):
            for _ in range(ONE_PROMPT_REQUESTS if self._router else 1):
                self.answers[model].append((world.now_seconds, send(model_path(model))))
            if tick % SCANNER_PAUSE_TICKS == 0:
                send(MADE_UP_NAME)

    def _routes(self, tick):
        """Yields each model with a function that sends a request under a name, and returns the status."""
        layout = self._world.layout
        if "gateway" in layout.features:
            for model in sorted(
                {engine[0] for engines in layout.engines_by_host.values() for engine in engines}
            ):
                yield model, lambda name: self._ask_gateway(name, tick)
            return
        for host, engines in layout.engines_by_host.items():
            for index, engine in enumerate(engines):
                run = self._world.hosts[host].listener_on(FIRST_PORT + index)
                yield engine[0], lambda name, run=run: _ask_engine(run, name)

    def _ask_gateway(self, name, tick):
        """Routes as the gateway does: by the names that the listed workers serve."""
        gateway = next((run for run in self._world.master.backend.running("gateway") if run.listens), None)
        if gateway is None:
            return NO_CONNECTION
        if gateway.asks_for_key:
            gateway.model_responses["", "401"] += 1
            return "401"
        listed = {worker["url"]: self._engine_at(worker) for worker in listed_workers(gateway)}
        engines = {url: run for url, run in listed.items() if run and served_name(run) == name}
        facts = RelayFacts.decode((gateway.host.directory / "state/gateway/relay.json").read_bytes())
        is_known = name in facts.models
        if engines and self._router:
            status = _ask_engine(self._router.choose(name, engines, facts), name)
        elif engines:
            status = _ask_engine(list(engines.values())[tick % len(engines)], name)
        else:
            status = "503" if is_known else "404"
        gateway.model_responses[name if engines or is_known else "", status] += 1
        return status

    def _engine_at(self, worker):
        address = urlsplit(worker["url"])
        hosts = self._world.hosts.values()
        host = next((host for host in hosts if host.address == address.hostname), self._world.master)
        return host.listener_on(address.port)


def _ask_engine(run, name):
    if run is None or not run.serves:
        return NO_CONNECTION
    status = "200"
    if name != served_name(run):
        status = "404"
    elif run.values["X"].startswith("short"):
        status = "400"
    elif run.values["X"].startswith("faulty"):
        status = "500"
    run.responses[status] += 1
    run.generated_tokens += status == "200"
    return status


def served_name(run):
    return option_of(run.spec, "--served-name") or option_of(run.spec, "--model")


def listed_workers(gateway):
    return json.loads((gateway.host.directory / "state/gateway/workers.json").read_text())["workers"]


def start_counting(gateway):
    """Begins a new relay, which reads its options."""
    options = json.loads(gateway.host.read_file(gateway.spec.argv[-1]))
    gateway.asks_for_key = bool(options["api_key_file"])
    gateway.model_responses.clear()


def gateway_metrics(gateway):
    lines = ["smg_admission_inflight 0"]
    for (name, status), count in gateway.model_responses.items():
        lines.append(
            f'smg_http_responses_total{{path="/v1/completions",status_code="{status}",model="{name}"}} {count}'
        )
    return "\n".join(lines) + "\n"
