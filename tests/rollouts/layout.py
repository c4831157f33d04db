"""Which hosts and engines a run has, and the settings file of each host."""

import dataclasses
import re
import tomllib

from tests.rollouts.world.driver import PLUGIN

OPTION_FILE = "/etc/engine.yaml"
FIRST_PORT = 8100
FEATURES = frozenset(
    {"group", "pool", "gateway", "config", "flush", "retries", "clients", "long-loads", "revisions", "hidden",
     "one-prompt", "replicas"}
)  # fmt: skip


@dataclasses.dataclass(frozen=True)
class Layout:
    """Written as ``a=m1,m2 b=m1,n1 pool gateway``.

    An engine's first letter is its model. An engine of model ``w`` spans all the hosts that name the engine.
    The first host is the master and runs the gateway. A cluster always has a pool, as its settings must.
    With ``revisions``, all hosts begin with the same main file and allow revisions.
    With ``hidden``, the engines' values have names under which kvtierd takes them for possible secrets.
    With ``replicas``, a model has one ``[[engine]]`` with its name, and an engine's digit is its device.
    With ``one-prompt``, the clients share a system prompt, so the gateway prefers the engines that have it.
    """

    engines_by_host: dict[str, tuple[str, ...]]
    features: frozenset[str] = frozenset()

    def __post_init__(self):
        if len(self.engines_by_host) > 1:
            object.__setattr__(self, "features", self.features | {"pool"})

    @classmethod
    def parse(cls, words):
        hosts = [word.split("=") for word in words if "=" in word]
        features = frozenset(word for word in words if "=" not in word)
        if not hosts or not features <= FEATURES:
            raise ValueError(f"a layout has HOST=ENGINE,... and any of {', '.join(sorted(FEATURES))}")
        return cls({host: tuple(filter(None, engines.split(","))) for host, engines in hosts}, features)

    def __str__(self):
        hosts = [f"{host}={','.join(engines)}" for host, engines in self.engines_by_host.items()]
        return " ".join([*hosts, *sorted(self.features)])

    @property
    def master(self):
        return next(iter(self.engines_by_host))

    @property
    def name_suffix(self):
        """The last word in the names of the engines' variables and of the option in their ``config`` file."""
        return "label" if "hidden" in self.features else "mode"

    def address_of(self, host):
        return f"192.0.2.{list(self.engines_by_host).index(host) + 1}"

    def hosts_of(self, host, engine):
        """Returns the hosts on which this engine has a part, the head's first."""
        if not engine.startswith("w"):
            return (host,)
        return tuple(name for name, engines in self.engines_by_host.items() if engine in engines)


def model_path(model):
    """Returns the link through which the settings name a model's weights."""
    return f"/models/{model}"


def python_path(value):
    return f"/opt/python-{value}/bin/python"


@dataclasses.dataclass
class HostSettings:
    """What the operator has written for one host.

    Attributes:
        names: The name in the settings of each engine of the layout; a rename changes that name.
        values: ``X`` and ``Y`` are the engines' variables, ``P`` is the interpreter of MetaService and holder, ``C`` is
            in the engines' ``config`` file, and ``W`` is where the links to the weights lead.
    """

    layout: Layout
    host: str
    peers: list[str]
    names: dict[str, str]
    values: dict[str, str] = dataclasses.field(default_factory=lambda: dict.fromkeys("XYPCW", "0"))
    gateway_model: str = ""
    api_key: str = ""
    served_name: str = ""
    gateway_key: str = ""
    gateway_node: str = ""

    def as_toml(self, directory):
        return "\n".join([*self._host_lines(directory), *self._shared_lines()]) + "\n"

    def _host_lines(self, directory):
        lines = ["[node]", 'series = "emulated"', f'name = "{self.host}"', "[observe]", 'exporter = "off"']
        lines += ["[paths]", *(f'{key} = "{directory / key}"' for key in ("state", "runtime", "logs"))]
        return lines

    def _shared_lines(self):
        lines = []
        if len(self.layout.engines_by_host) > 1:
            lines += self._cluster_lines()
        if "pool" in self.layout.features:
            lines += ["[pool]", 'dram = "64MiB"', "[meta]", f'python = "{python_path(self.values["P"])}"']
        if "gateway" in self.layout.features:
            lines.append("[gateway]")
            is_cluster = len(self.layout.engines_by_host) > 1
            lines += [f'nodes = ["{self.gateway_node or self.layout.master}"]'] if is_cluster else []
            lines += [f'model = "{self.gateway_model}"'] if self.gateway_model else []
            lines += [f'api_key_file = "/etc/{self.gateway_key}.key"'] if self.gateway_key else []
        for engine in self._listed_engines():
            lines += self._engine_lines(engine)
        return lines

    def _listed_engines(self):
        return self.names

    def _cluster_lines(self):
        peers = ", ".join(
            f'{{name = "{name}", address = "{self.layout.address_of(name)}"}}' for name in self.peers
        )
        master = f'master = "{self.layout.master}"'
        return ["[cluster]", 'mode = "static"', "insecure = true", master, f"peers = [{peers}]"]

    def _engine_lines(self, engine):
        features = self.layout.features
        lines = [
            "[[engine]]",
            *self._place_lines(engine),
            f'plugin = "{PLUGIN}"',
            f'python = "{python_path("engine")}"',
            f'model = "{model_path(engine[0])}"',
            'host = "0.0.0.0"',
            *(f'env.{key}_{self.layout.name_suffix.upper()} = "{self.values[key]}"' for key in "XY"),
        ]
        lines += [f'env.API_KEY = "{self.api_key}"'] if self.api_key else []
        lines += [f'group = "{engine[0]}"'] if "group" in features else []
        lines += [f'args.config = "{OPTION_FILE}"'] if "config" in features else []
        lines += [f'args.served-name = "{self.served_name}"'] if self.served_name else []
        lines += ['ready_within = "30m"'] if "long-loads" in features else []
        lines += ["args.flush = true"] if "flush" in features else []
        return lines

    def _place_lines(self, engine):
        hosts = self.layout.hosts_of(self.host, engine)
        port = FIRST_PORT + self.layout.engines_by_host[self.host].index(engine)
        lines = [f'name = "{self.names[engine]}"', f"port = {port}"]
        lines += [f"nodes = {list(hosts)}", "args.spans-hosts = true"] if len(hosts) > 1 else []
        return lines


@dataclasses.dataclass
class SharedSettings(HostSettings):
    """A main file that fits every host, since a drop-in has the rest. The digit in an engine's name gives its port.

    Attributes:
        nodes: By engine, the hosts that run it.
    """

    nodes: dict[str, list[str]] = dataclasses.field(default_factory=dict)

    @classmethod
    def first(cls, layout, host):
        settings = cls(layout, host, list(layout.engines_by_host), {})
        for name, engines in layout.engines_by_host.items():
            for engine in engines:
                settings.nodes.setdefault(engine, []).append(name)
        settings.read(settings.as_toml())
        return settings

    def as_toml(self, directory=None):
        return "\n".join(self._shared_lines()) + "\n"

    def drop_in(self, directory, ca_file):
        return "\n".join([*self._host_lines(directory), "[cluster]", f'tls.ca = "{ca_file}"']) + "\n"

    def read(self, text):
        """Takes the engines and values of a text that ``as_toml`` has made."""
        self.nodes = {engine["name"]: engine["nodes"] for engine in tomllib.loads(text)["engine"]}
        self.names = {engine: engine for engine, hosts in self.nodes.items() if self.host in hosts}
        self.values |= values_in(text)

    def _listed_engines(self):
        return self.nodes

    def _place_lines(self, engine):
        lines = [
            f'name = "{engine}"',
            f"port = {FIRST_PORT + int(engine[1:])}",
            f"nodes = {self.nodes[engine]}",
        ]
        lines += ["args.spans-hosts = true"] if engine.startswith("w") else []
        return lines


@dataclasses.dataclass
class ReplicaSettings(HostSettings):
    """A file with one table for each model.

    Attributes:
        device_lines: By model, the lines of its table that say where its engines run.
    """

    device_lines: dict[str, list[str]] = dataclasses.field(default_factory=dict)

    @classmethod
    def first(cls, layout, host):
        engines = layout.engines_by_host[host]
        settings = cls(layout, host, list(layout.engines_by_host), {engine: engine[0] for engine in engines})
        settings.device_lines = {engine[0]: [f"devices = [{engine[1:]}]"] for engine in engines}
        return settings

    def _listed_engines(self):
        return self.device_lines

    def _place_lines(self, model):
        port = FIRST_PORT + 100 * list(self.device_lines).index(model)
        return [f'name = "{model}"', f"port = {port}", *self.device_lines[model]]


def values_in(text):
    """Returns ``X``, ``Y`` and ``P`` of a main file."""
    tables = tomllib.loads(text)
    python = re.search(r"/opt/python-(\w+)/", tables["meta"]["python"])[1]
    return values_in_env(tables["engine"][0]["env"]) | {"P": python}


def values_in_env(env):
    """Returns ``X`` and ``Y`` of an engine's variables."""
    return {name[0]: value for name, value in env.items() if name.startswith(("X_", "Y_"))}


# What leaves every unit ready, and turns the clients away. Each edits a host's settings.
MISTAKES = {
    "cut-off": lambda settings: settings.names.clear(),
    "served-name": lambda settings: setattr(settings, "served_name", "typo"),
    "short-context": lambda settings: settings.values.update(X="short"),
    "server-errors": lambda settings: settings.values.update(X="faulty"),
    "gateway-key": lambda settings: setattr(settings, "gateway_key", settings.gateway_key + "new"),
    "gateway-node": lambda settings: setattr(settings, "gateway_node", "b"),
}
