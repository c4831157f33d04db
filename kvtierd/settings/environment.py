"""Reads ``KVTIERD_<SECTION>__<KEY>`` from the environment with pydantic-settings.

Imported lazily: that library includes several cloud sources and takes longer to import than a plan takes to make, and
most starts have no such variable.
"""

from collections.abc import Mapping
from typing import Any

from pydantic import create_model
from pydantic.fields import FieldInfo
from pydantic_settings import BaseSettings, EnvSettingsSource, SettingsConfigDict

from kvtierd.settings.model import Settings

PREFIX = "KVTIERD_"


class _EnvironmentBase(BaseSettings):
    model_config = SettingsConfigDict(env_prefix=PREFIX, env_nested_delimiter="__", extra="ignore")


_FIELDS: dict[str, Any] = {name: (field.annotation, field) for name, field in Settings.model_fields.items()}
# Only a carrier of the fields, whose names and nesting the reader must know.
_Environment = create_model("_Environment", __base__=_EnvironmentBase, **_FIELDS)


class _MappingEnvSource(EnvSettingsSource):
    def __init__(self, environment: Mapping[str, str]) -> None:
        self._environment = environment
        super().__init__(_Environment)

    def decode_complex_value(self, field_name: str, field: FieldInfo, value: Any) -> Any:
        """Parses a list or table as JSON. Other text is returned unchanged, so that validation reports the variable."""
        try:
            return super().decode_complex_value(field_name, field, value)
        except ValueError:
            return value

    def _load_env_vars(self) -> Mapping[str, str | None]:
        """Returns the given variables with their names in lower case, in place of the process's own."""
        return {name.lower(): value for name, value in self._environment.items()}


def environment_values(environment: Mapping[str, str]) -> dict[str, Any]:
    """Returns the settings in ``KVTIERD_*`` variables as nested dictionaries, not validated.

    Lists and tables are read as JSON. An empty variable is a value too. One of an unknown section is ignored.
    """
    return dict(_MappingEnvSource(environment)())
