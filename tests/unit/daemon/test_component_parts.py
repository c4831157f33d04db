"""The table finds the methods of a component by their names, so these tests notice one that is lost or misspelt."""

import annotationlib
import difflib
import inspect
import re

import pytest

from kvtierd.daemon.component_table import Component
from kvtierd.units.shim.backend import ShimBackend
from kvtierd.units.systemd.backend import SystemdBackend
from tests.support.mocks import mock_of
from tests.unit.daemon.round_lab import open_labs

RESULT_OF_METHOD = {
    "problems": r"\w+\[Problem\]",
    "notes": r"\w+\[str\]",
    "change_notes": r"\w+\[str\]",
    "cancel": "None",
    "close": "None",
}
METHODS_OF_COMPONENT = {
    "switchover": "",
    "mastership": "",
    "renames": "",
    "leases": "",
    "healer": "problems cancel",
    "wanted-units": "",
    "supervisor": "problems notes close",
    "packet-filter": "problems notes cancel close",
    "attempts": "cancel",
    "traffic": "problems close",
    "client-verdicts": "",
    "unapplied-edits": "problems",
    "pool-fit": "cancel",
    "cards": "problems close",
    "load-check": "cancel",
    "keys": "problems notes cancel",
    "guards": "problems notes",
    "hit-proofs": "problems notes cancel",
    "healer-report": "",
    "multi-host": "cancel",
    "ssd": "problems cancel",
    "history": "close",
    "gateway": "problems notes close",
    "tier": "problems notes cancel close",
    "engines": "problems notes close",
    "pool-clients": "",
    "copies": "problems",
    "freeze-watch": "",
    "pool-memory": "notes",
    "policy": "problems close",
    "maintenance": "problems notes",
    "differences": "problems notes change_notes cancel",
    "exporter": "problems close",
    "restart-record": "notes change_notes",
    "stale-weights": "problems cancel",
    "revisions": "problems notes change_notes cancel",
    "pending-changes": "cancel",
    "starts": "notes",
    "restarter": "problems notes change_notes cancel",
    "edited-options": "notes cancel",
    "settings": "problems notes change_notes",
    "cluster-entry": "problems",
    "plan": "problems",
    "gateway-keys": "notes change_notes cancel",
    "hugepages": "problems",
    "membership": "problems notes close",
    "l3": "problems",
    "pause": "notes change_notes",
    "storage": "problems",
    "tasks": "problems cancel",
    "cluster-status": "cancel",
    "observer": "notes close",
    "curve": "close",
    "generation-proof": "close",
    "control-socket": "close",
    "backend": "close",
}
# Attributes of the wiring that have such methods, which another entry's part calls.
CALLED_BY_OTHERS = {"gateway_keys", "pool", "scheduler", "tasks"}


@pytest.fixture
async def wiring(tmp_path, monkeypatch):
    async with open_labs(tmp_path, monkeypatch) as make_lab:
        yield make_lab().daemon.parts


def find_methods(component):
    found = {name: component.find_method(name) for name in RESULT_OF_METHOD}
    return {name: method for name, method in found.items() if method is not None}


async def test_each_component_has_the_listed_methods(wiring):
    found = {each.name: " ".join(find_methods(each)) for each in wiring.table.components}
    assert found == METHODS_OF_COMPONENT


async def test_each_method_has_the_type_that_the_table_expects(wiring):
    for component in wiring.table.components:
        if component.part is wiring.node.backend:  # the lab's own, which has no annotations
            continue
        for name, method in find_methods(component).items():
            where = f"{name} of {component.name}"
            assert inspect.ismethod(method), where
            assert inspect.iscoroutinefunction(method) == (name == "close"), where
            signature = inspect.signature(method, annotation_format=annotationlib.Format.STRING)
            assert not signature.parameters, where
            assert re.fullmatch(RESULT_OF_METHOD[name], signature.return_annotation), where


async def test_no_part_has_a_similar_name_in_place_of_a_method(wiring):
    for component in wiring.table.components:
        names = {name for name in dir(component.part) if not name.startswith("_")}
        for missing in RESULT_OF_METHOD.keys() - names:
            assert difflib.get_close_matches(missing, names, cutoff=0.8) == [], component.name


async def test_all_that_has_such_a_method_is_the_part_of_one_entry(wiring):
    parts = [id(each.part) for each in wiring.table.components if each.part is not None]
    assert len(parts) == len(set(parts))
    outside = {
        attribute
        for attribute, value in vars(wiring).items()
        if value is not wiring.table
        and id(value) not in parts
        and any(hasattr(value, name) for name in (*RESULT_OF_METHOD, "job"))
    }
    assert outside == CALLED_BY_OTHERS


@pytest.mark.parametrize("backend", [ShimBackend, SystemdBackend])
def test_each_real_backend_has_the_listed_methods(backend):
    component = Component(name="backend", part=mock_of(backend))
    assert " ".join(find_methods(component)) == METHODS_OF_COMPONENT["backend"]
