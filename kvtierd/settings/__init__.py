"""The operator's settings: one TOML file, drop-ins beside it, ``KVTIERD_*`` from the environment."""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvtierd.settings.cluster import ClusterSettings, PeerSettings
    from kvtierd.settings.engine import EngineSettings
    from kvtierd.settings.gateway import GatewaySettings
    from kvtierd.settings.load import SettingsProblem, check_settings, load_settings
    from kvtierd.settings.model import (
        DaemonSettings,
        MetaSettings,
        NodeSettings,
        PathsSettings,
        PoolSettings,
        Settings,
    )
    from kvtierd.settings.observe import ObserveSettings
    from kvtierd.settings.policy import PolicySettings
else:

    def __getattr__(name: str) -> object:
        """Imports the models on first use, so that kvtierctl can find the daemon without building them."""
        if name in __all__:
            for part in ("cluster", "engine", "gateway", "observe", "policy", "model", "load"):
                module = importlib.import_module(f"{__name__}.{part}")
                if hasattr(module, name):
                    return getattr(module, name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


__all__ = [
    "ClusterSettings",
    "DaemonSettings",
    "EngineSettings",
    "GatewaySettings",
    "MetaSettings",
    "NodeSettings",
    "ObserveSettings",
    "PathsSettings",
    "PeerSettings",
    "PolicySettings",
    "PoolSettings",
    "Settings",
    "SettingsProblem",
    "check_settings",
    "load_settings",
]
