"""docs/plugin-api.md is what the docstrings of the plugin API generate, and they explain every field."""

import inspect
import os
import re
from pathlib import Path

import pytest
from kvpack.plugin_api_page import list_public_fields, parse_documented_names, render

import kvtierd.testing
from kvtierd import plugin_api as api
from kvtierd.plan.model import HttpTls

PAGE = Path(__file__).parents[3] / "docs" / "plugin-api.md"
CLASSES = [kind for name in api.__all__ if inspect.isclass(kind := getattr(api, name))]


def test_the_page_is_up_to_date() -> None:
    if os.environ.get("UPDATE_GOLDENS") == "1":
        PAGE.write_text(render())
    assert PAGE.read_text() == render(), "UPDATE_GOLDENS=1 rewrites the page"


def test_every_public_name_has_a_section() -> None:
    headings = set(re.findall(r"(?m)^### (\w+)$", PAGE.read_text()))
    assert {*api.__all__, *kvtierd.testing.__all__} - headings == {"hookimpl"}


@pytest.mark.parametrize(
    "kind",
    [
        api.EngineDriver,
        api.EngineContext,
        api.EngineLaunch,
        api.EngineObservation,
        api.ProfileSource,
        api.Check,
    ],
)
def test_every_field_has_a_meaning_and_no_other(kind: type) -> None:
    assert sorted(name for names in parse_documented_names(kind) for name in names.split(", ")) == sorted(
        list_public_fields(kind)
    )


@pytest.mark.parametrize(
    "kind",
    [api.HttpCall, api.KvInputs, api.Readiness, api.RestartPolicy, api.StopPolicy, api.HttpProbe, HttpTls, api.TcpProbe,
     api.LogProbe],
)  # fmt: skip
def test_the_docstring_of_a_small_type_names_its_fields(kind: type) -> None:
    named = set(re.findall(r"\w+", inspect.getdoc(kind) or ""))
    assert list_public_fields(kind).keys() - named - {"kind", "method"} == set()


@pytest.mark.slow
def test_the_fields_shown_are_those_of_the_models() -> None:
    models = [kind for kind in CLASSES if hasattr(kind, "model_fields")]
    assert len(models) > 20
    for model in models:
        required = {name: not default for name, (_, default) in list_public_fields(model).items()}
        assert required == {name: field.is_required() for name, field in model.model_fields.items()}, model
