"""The hooks a plugin can implement (pluggy). The value types are in ``kvtierd.plan.engine`` and ``.gateway``.

A plugin is an ordinary distribution with an entry point in the group ``kvtierd.plugins``::

    [project.entry-points."kvtierd.plugins"]
    refengine = "kvtierd_refengine.plugin"
"""

# Plugins' tests inspect these signatures, some of whose names are imported for type checkers only.
from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import pluggy

from kvtierd.plan.engine import EngineDriver
from kvtierd.plan.gateway import GatewayDriver

if TYPE_CHECKING:
    from kvtierd.checks import Check

PROJECT = "kvtierd"
ENTRY_POINT_GROUP = "kvtierd.plugins"

hookspec = pluggy.HookspecMarker(PROJECT)
hookimpl = pluggy.HookimplMarker(PROJECT)


@hookspec
def kvtierd_engine_drivers() -> Sequence[EngineDriver]:
    """Returns the engine drivers that this plugin provides.

    Called once when plugins are loaded. A driver's ``name`` is what ``[[engine]] plugin = "..."`` selects.
    """
    raise NotImplementedError


@hookspec
def kvtierd_gateway_drivers() -> Sequence[GatewayDriver]:
    """Returns the gateway drivers that this plugin provides.

    Optional. Called once when plugins are loaded. A driver's ``name`` is what ``[gateway] plugin = "..."`` selects.
    """
    raise NotImplementedError


@hookspec
def kvtierd_doctor_checks() -> Sequence[Check]:
    """Returns checks that ``kvtierctl doctor`` runs beside its own; ``kvtierd.checks`` says what a check is.

    Optional. Called once when plugins are loaded. Ids are ``group.name``; a group of the plugin's own name is usual.
    """
    raise NotImplementedError
