"""What counts as an edit, when a failure is its fault, and which changes only an operator may take back."""

import pytest

from kvtierd.node.history.entries import UNREADABLE
from kvtierd.plan.model import NodePlan
from kvtierd.rollout.edits import find_edit, guarded_settings, is_edit_to_blame
from kvtierd.rollout.revision import Contents, change_between, hashed_options, planned_revision
from kvtierd.settings import Settings
from kvtierd.settings.difference import setting_values
from tests.support.node_lab import unit_spec

PLAN = NodePlan(node="a", master="a", series="emulated", emulated=True)
MOUNTED = {"real_paths": {"/models/m": "/weights/1"}, "weights": "w1"}
EDIT = {"env": {"X": "1"}}
CONFIG = {"args": {"config": "/etc/engine.yaml"}}


def settings_with(engine=(), **sections):
    engine = {"name": "one", "plugin": "refengine", "model": "/models/m"} | dict(engine)
    return Settings(engine=[engine], **sections)


def revision(engine=(), options=None, **contents):
    settings = settings_with(engine)
    argv = ("engine", *settings.engine[0].docker_args, str(hash(repr(engine))))
    planned = planned_revision(
        unit_spec("kvtier-engine-one").model_copy(update={"argv": argv}), PLAN, settings
    )
    read = Contents(**MOUNTED | contents, options=None if options is None else hashed_options(options))
    return planned.model_copy(update={"contents": read})


def edit_between(old, new):
    return find_edit(old, new, change_between(old, new))


def in_docker(key):
    return {"runner": "docker", "image": "engine", "docker_args": ["-e", f"VLLM_API_KEY={key}"]}


def test_an_edit_names_its_settings_and_options_and_other_weights_are_none():
    edit = edit_between(revision(CONFIG, {"dtype": "a"}), revision(CONFIG | EDIT, {"dtype": "b"}))
    assert (edit.settings, edit.options, edit.secrets) == (("env.X",), ("dtype",), ())
    assert edit_between(revision(), revision(weights="w2")) is None


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (revision({"env": {"VLLM_API_KEY": "first"}}), revision({"env": {"VLLM_API_KEY": "second"}})),
        (revision({"args": {"api-key": "first"}}), revision()),
        (revision(), revision({"api_key_file": "/etc/new.key"})),
        (revision(CONFIG, {"api-key": "first"}), revision(CONFIG, {"api-key": "second"})),
        (revision(CONFIG, {"api-key": "first"}), revision(EDIT)),
        (revision(in_docker("first")), revision(in_docker("second"))),
    ],
    ids=["replaced", "removed", "added", "in the config file", "with the config file", "in docker_args"],
)
def test_the_change_of_a_key_is_found(old, new):
    assert edit_between(old, new).secrets


def test_a_key_that_stays_does_not_count():
    keyed = {"api_key_file": "/etc/a.key", "args": {"api-key": "first"}}
    assert edit_between(revision(keyed), revision(keyed | EDIT)).secrets == ()


@pytest.mark.parametrize(
    ("tried", "at_once", "in_the_end"),
    [
        (revision(EDIT), True, True),
        (revision(EDIT, real_paths={"/models/m": "/weights/2"}, weights="w2"), True, True),
        (revision(EDIT, real_paths={}, weights="by name"), False, False),
        (revision(EDIT, weights="by name"), False, False),
        (revision(EDIT, weights=UNREADABLE), False, False),
        (revision({"model": "/models/n"}, real_paths={"/models/n": "/models/n"}), True, True),
        (revision({"model": "/models/n"}, real_paths={}), False, True),
    ],
    ids=["mounted", "switched", "missing", "empty", "hung", "new path", "new path is missing"],
)
def test_a_late_mount_is_not_blamed_on_the_edit(tried, at_once, in_the_end):
    assert is_edit_to_blame(revision(), tried, has_given_up=False) == at_once
    assert is_edit_to_blame(revision(), tried, has_given_up=True) == in_the_end


def test_nor_is_a_config_file_that_cannot_be_read():
    assert not is_edit_to_blame(revision(CONFIG, {}), revision(CONFIG | EDIT), has_given_up=True)


KEYED = {"api_key_file": "/etc/a.key"}


@pytest.mark.parametrize(
    ("earlier", "in_force", "guarded"),
    [
        (settings_with(KEYED), settings_with(KEYED | EDIT), []),
        (settings_with(gateway=KEYED), settings_with(gateway={}), ["gateway.api_key_file"]),
        (settings_with(gateway={}), settings_with(gateway=KEYED), ["gateway.api_key_file"]),
        (settings_with({"env": {"API_KEY": "first"}}), settings_with(), ["engine.one.env.API_KEY"]),
        (settings_with(KEYED | CONFIG), settings_with(KEYED), ["engine.one.args.config"]),
        (settings_with(CONFIG), settings_with(), []),
        (settings_with({"weights_id": "1"}), settings_with({"weights_id": "2"}), ["engine.one.weights_id"]),
    ],
)
def test_only_an_operator_takes_back_keys_and_the_identity_of_weights(earlier, in_force, guarded):
    assert guarded_settings(setting_values(earlier), setting_values(in_force)) == guarded
