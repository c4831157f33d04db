"""Generates conf files for the differential test: several ordinary lines, and in most files one odd line.

Addresses are loopback with the ports of conf_cases.py. Keys that reach beyond the process (the Kubernetes election,
disks, the log directory) are left alone.
"""

import json

from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st

from kvtierd.mmc_conf.attributes import META_ATTRIBUTES, STORAGE_ATTRIBUTES
from kvtierd.mmc_conf.keyspec import V1_3, KeySpec, ValueType
from kvtierd.mmc_conf.lookup import supported_key_specs
from tests.e2e.conf_cases import BASE, LOCAL_BASE, PROTOCOL

LEFT_ALONE = ("ubsio.", "ha.enable", "storage.enabled", "log_path", "url_domain")
ADDRESSES = {**BASE, **LOCAL_BASE, "ock.mmc.local_service.hcom_url": "tcp://127.0.0.1:22020"}
ORDINARY_LINES = ["{} = {}", "{}={}", "  {}\t=\t{} ", "{} = {}\r", "# 注释 = x\n\n{} = {}"]
ODD_LINES = [
    '{} = "{}"', "{} = \u201c{}\u201d", "{} \uff1d {}", "{}\xa0=\xa0{}", "{} = {}\u3000", "{} = {} # why", "{} = {};",
    "{}: {}", "{} == {}", "{0} = {1}\n{0} = {1}", "{}s = {}", "\ufeff{} = {}",
]  # fmt: skip


def values(spec: KeySpec) -> tuple[list[str], list[str]]:
    """Ordinary and odd values of a key. MemCache decides which of them are valid."""
    default = spec.default_in(V1_3)
    match spec.type:
        case ValueType.BOOL if spec.name.endswith(("tls.enable", "curve")):
            return ["false", "False", "0"], ["true", "off", ""]
        case ValueType.BOOL:
            return ["true", "True", "FALSE", "1", "0"], ["yes", "2", "01", ""]
        case ValueType.INT:
            low, high = spec.low or 0, spec.high or 0
            usual = default or str(low)
            limits = [str(low), str(high)]
            odd = [*limits, str(low - 1), str(high + 1), f"{usual}.0", f"{usual}%", hex(int(usual)), ""]
            return [usual, f"+{usual}", f"0{usual}", *([] if "evict_thr" in spec.name else limits)], odd
        case ValueType.ENUM:
            # The other protocols need hardware.
            names = ["host_shm"] if spec.name == PROTOCOL else list(spec.choices_in(V1_3))
            return names, [*map(str.upper, names), names[0].title(), names[0][:-1], "||".join(names), ""]
        case ValueType.SIZE:
            usual_sizes = ["0", "0GB"] if "hbm" in spec.name else ["2MB", "2 mb", "2048K", "2097152", "2.0M"]
            return usual_sizes, ["0", "1", "3MB", "2MiB", "+2MB", "-2MB", "2,0MB", ".5MB", "2.MB", "MB", ""]
        case ValueType.URL | ValueType.METRICS_URL:
            url = ADDRESSES[spec.name]
            bare = url.partition("://")[2]
            return [url], [
                bare,
                f"{url}/",
                *(f"{scheme}://{bare}" for scheme in ("tcp", "http", "https")),
                "",
            ]
        case ValueType.ENDPOINT:
            return ["tcp://127.0.0.1:22014", ""], ["127.0.0.1:22014"]
        case ValueType.PATH:
            return ["", "LOGDIR/none.pem"], ["none.pem", "LOGDIR/a b.pem"]
        case _:
            return [""], ["abc", "a b", "a=b", "模型", "x" * 300]


@st.composite
def files(draw: st.DrawFn, kind: str) -> bytes:
    random = draw(st.randoms(use_true_random=True))  # an even spread: each example costs a real start
    is_meta, is_json = kind.endswith("meta"), kind.startswith("sglang")
    names = {a.spec.name: a for a in (META_ATTRIBUTES if is_meta else STORAGE_ATTRIBUTES).values() if a.spec}
    specs = [
        spec
        for spec in supported_key_specs("meta" if is_meta else "local", V1_3)
        if not any(part in spec.name for part in LEFT_ALONE) and (spec.name in names or not is_json)
    ]
    chosen = dict(BASE if is_meta else LOCAL_BASE)
    if kind == "sglang-storage":
        chosen["ock.mmc.local_service.max.dram.size"] = "4MB"
    chosen |= {spec.name: random.choice(values(spec)[0]) for spec in random.sample(specs, 3)}
    forms = dict.fromkeys([*chosen, *(spec.name for spec in specs)], random.choice(ORDINARY_LINES))
    [odd] = random.choices(specs, [sum(s.type is spec.type for s in specs) ** -0.7 for spec in specs])
    if is_json or odd.name.endswith(("_url", "endpoint")) or random.random() < 0.7:
        chosen[odd.name] = random.choice(values(odd)[1])
    else:
        chosen[odd.name], forms[odd.name] = random.choice(values(odd)[0]), random.choice(ODD_LINES)
    if is_json:
        return json.dumps({names[k].name: _typed(v, names[k].types[0]) for k, v in chosen.items()}).encode()
    return "".join(forms[key].format(key, value) + "\n" for key, value in chosen.items()).encode()


def _typed(value: str, json_type: str) -> object:
    if json_type == "string":
        return value
    return (
        int(value)
        if value.lstrip("+-").isdigit()
        else {"true": True, "false": False}.get(value.lower(), value)
    )


def generate(kind: str, count: int, seed_value: int) -> list[bytes]:
    found: list[bytes] = []

    @seed(seed_value)
    @settings(
        max_examples=count,
        database=None,
        deadline=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    @given(files(kind))
    def collect(data: bytes) -> None:
        found.append(data)

    collect()
    return list(dict.fromkeys(found))
