"""The text model of a config.json, with the defaults and aliases of its transformers class."""

import functools
import json
from collections.abc import Mapping
from importlib import resources
from typing import Any, Final

from kvtierd.errors import WorkloadError
from kvtierd.models.kinds import KINDS, NESTED_CONFIG_KEYS, AttentionKind

MEASURE_HINT: Final = (
    "start the engine once and give its log (--log) in place of --config, or give --bytes-per-token"
)
_MAX_DIMENSION: Final = 1_000_000  # no real model has more layers or heads, or larger sizes
_INHERITED: Final = ("dtype", "torch_dtype", "quantization_config", "compression_config")


@functools.cache
def _load_model_classes() -> Mapping[str, Mapping[str, Any]]:
    """Returns the defaults and aliases of transformers' classes by model type, from ``make model-classes``."""
    return dict(json.loads((resources.files("kvtierd") / "data/model_classes.json").read_bytes())["classes"])


class TextModel:
    """The fields of the language model, however deep a multimodal model nests it.

    Attributes:
        defaults_used: The fields read so far that the file leaves to the class.

    Raises:
        WorkloadError: ``sizing.model-unknown``.
    """

    def __init__(self, config: Mapping[str, Any]) -> None:
        levels = [config]
        while inner := _nested_config(levels[-1]):
            levels.append(inner)
        self.name = _detect_family(levels)
        without_mla = self.name == "deepseek_v2" and levels[-1].get("use_mla") is False  # small DeepSeek-VL2
        self.kind = AttentionKind() if without_mla else KINDS[self.name]
        recorded = _load_model_classes().get(self.name, {})
        self._defaults = recorded.get("defaults", {})
        self._aliases = {**recorded.get("aliases", {}), **self.kind.aliases}
        # The innermost level that has a value wins.
        inherited = {key: level[key] for level in levels for key in _INHERITED if level.get(key)}
        self._fields = {**levels[-1], **inherited}
        # transformers assigns an alias last, so it wins over the field that it stands for
        self._fields |= {
            to: self._fields[alias] for alias, to in self._aliases.items() if self._fields.get(alias)
        }
        self.defaults_used: dict[str, Any] = {}

    def get(self, *names: str) -> Any:
        """Returns the first of these fields in the file, else its class default, else ``None``.

        A default is recorded in ``defaults_used``. A written null gets no default.
        """
        keys = [self._aliases.get(name, name) for name in names]
        for key in keys:
            outer, _, inner = key.partition(".")
            value = self._fields.get(outer)
            if inner:
                value = value.get(inner) if isinstance(value, dict) else None
            if value is not None:
                return value
        for key in keys:
            if key in self._defaults and key not in self._fields:
                self.defaults_used[key] = self._defaults[key]
                return self._defaults[key]
        return None

    def optional_int(self, *names: str, minimum: int = 1) -> int | None:
        """Returns the first of these fields that is set, else its class default, else ``None``.

        Raises ``WorkloadError`` if the value is implausible.
        """
        return self.check_dimension(" or ".join(names), self.get(*names), minimum)

    def required_int(self, *names: str) -> int:
        """Returns the first of these fields that is set, else its class default.

        Raises ``WorkloadError`` if there is neither, or the value is no plausible dimension.
        """
        value = self.optional_int(*names)
        if value is None:
            raise self.field_error(f"{' or '.join(names)} is missing")
        return value

    def check_dimension(self, name: str, value: object, minimum: int = 1) -> int | None:
        """Returns the value if it is ``None`` or a plausible whole number, and raises ``WorkloadError`` otherwise."""
        if value is None or (type(value) is int and minimum <= value <= _MAX_DIMENSION):
            return value
        raise self.field_error(
            f"{name} is {value!r:.60}, not a whole number from {minimum} to {_MAX_DIMENSION:,}"
        )

    def field_error(self, problem: str) -> WorkloadError:
        """Returns the ``sizing.model-field`` error for a field that is missing or wrong."""
        return WorkloadError(
            f"in the configuration of {self.name}, {problem}",
            hint=f"give the config.json as it came with the model; or {MEASURE_HINT}",
            code="sizing.model-field",
        )


def _nested_config(config: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """Returns the language model's configuration one level down, such as ``text_config``, or ``None``."""
    for key in NESTED_CONFIG_KEYS:
        inner = config.get(key)
        if isinstance(inner, dict) and inner:
            return inner
    return None


def _detect_family(levels: list[Mapping[str, Any]]) -> str:
    """Returns the key of ``KINDS`` for a model whose nested configurations are ``levels``, outermost first.

    Raises ``WorkloadError`` if the family is not known.
    """
    # Innermost first: names[0] is the type nearest to the text model, and the others are its wrappers.
    model_types = [level.get("model_type") for level in reversed(levels)]
    names = [name for name in model_types if isinstance(name, str) and name]
    if not names and levels[0].get("architectures") == ["LongcatFlashForCausalLM"]:
        return "longcat_flash"  # published without a model_type
    if not names:
        base = levels[0].get("base_model_name_or_path")
        raise WorkloadError(
            "this file does not say what kind of model it is: there is no model_type",
            why=f"it has {', '.join(sorted(levels[0])[:6])[:200] or 'nothing'}",
            hint=f"this is an adapter: give the config.json of {base!s:.200}"
            if base
            else f"give the config.json beside the model's weights; or {MEASURE_HINT}",
            code="sizing.model-unknown",
        )
    why = "its attention may cache more or less than its fields suggest, so nothing is guessed"
    if levels[-1].get("is_encoder_decoder"):
        why = "it has an encoder and a decoder"
    elif names[0].startswith("deepseek_v4"):
        why = (
            "beside its compressed KV it keeps windows and compressor states for each request, so bytes per token"
            " depend on the engine and on the length of the requests"
        )
    else:
        for name in names:
            family: str = _load_model_classes().get(name, {}).get("text_model", name)
            # A wrapper such as llava takes any text model: its default does not replace an unknown one.
            if family in KINDS and (name == names[0] or family == f"{name}_text"):
                return family
    raise WorkloadError(
        f"what {names[0][:80]} caches for each token is not known",
        why=why,
        hint=MEASURE_HINT,
        code="sizing.model-unknown",
    )
