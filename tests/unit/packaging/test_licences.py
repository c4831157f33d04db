"""No wheel gets into a package or a release without its licence text."""

import zipfile
from pathlib import Path

import pytest
from kvpack import closure, licences, offline, stage, wheels
from kvpack.environments import KVTIERD
from kvpack.licences import MissingLicenceError

from kvtierd.memcache.install import LOCK as MEMCACHE_LOCK
from tests.support.mentions import Mentions

ROOT = Path(__file__).parents[3]
CHECKED = sorted(path.name for path in licences.ADDED_TEXTS.iterdir() if path.is_dir())
ADDED = sorted(text.parent.name for text in licences.ADDED_TEXTS.glob("*/LICENSE"))


def write_wheel(directory, distribution, files=None):
    name, version = distribution.split("-")
    members = {
        f"{distribution}.dist-info/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n",
        f"{distribution}.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n",
        f"{distribution}.dist-info/RECORD": "",
        **(files or {}),
    }
    wheel = directory / f"{distribution}-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        for member, text in members.items():
            archive.writestr(member, text)
    return wheel


@pytest.mark.parametrize("name", ["LICENSE", "licenses/LICENCE.rst", "licenses/COPYING"])
def test_a_wheel_with_its_own_text_needs_nothing(tmp_path, name):
    wheel = write_wheel(tmp_path, "acme-1", {f"acme-1.dist-info/{name}": "Terms"})
    licences.add_texts(wheel, tmp_path / "added")
    assert not (tmp_path / "added").exists()


def test_a_wheel_with_its_own_text_gets_those_of_the_libraries_inside_it(tmp_path):
    (distribution,) = (name for name in CHECKED if name.startswith("xxhash-"))
    wheel = write_wheel(tmp_path, distribution, {f"{distribution}.dist-info/LICENSE": "Terms"})
    licences.add_texts(wheel, tmp_path / "added")
    assert "Yann Collet" in (tmp_path / "added/LICENSE.xxHash").read_text()


@pytest.mark.parametrize(
    "files",
    [
        {},
        {"acme-1.dist-info/LICENSE": ""},
        {"acme-1.dist-info/licenses/AUTHORS": "Names"},
        {"acme/vendored/LICENSE": "Terms"},
    ],
)
def test_a_wheel_without_its_own_text_is_refused_with_the_file_to_add(tmp_path, files):
    wheel = write_wheel(tmp_path, "acme-1", files)
    with pytest.raises(MissingLicenceError) as caught:
        licences.add_texts(wheel, tmp_path / "added")
    assert str(caught.value) == Mentions(wheel.name, "packaging/licences/wheels/acme-1/LICENSE")


@pytest.mark.slow
def test_a_package_gets_the_added_texts_only_for_the_version_that_was_checked(tmp_path):
    checked = [write_wheel(tmp_path, distribution) for distribution in ADDED]
    stage.stage_distributions(tmp_path, KVTIERD, checked, "x86_64")
    (texts,) = (tmp_path / KVTIERD.site).glob("memcache_hybrid-*.dist-info/licenses")
    assert "Mulan Permissive Software License" in (texts / "LICENSE").read_text()
    assert "Jens Axboe" in (texts / "LICENSE.liburing").read_text()
    with pytest.raises(MissingLicenceError):
        stage.stage_distributions(tmp_path, KVTIERD, [write_wheel(tmp_path, "memcache_hybrid-99")], "x86_64")


@pytest.mark.slow
def test_a_release_gets_the_added_texts_and_stops_at_a_wheel_without_any(tmp_path, monkeypatch):
    libraries = [write_wheel(tmp_path, distribution) for distribution in ADDED]
    out = tmp_path / "wheels"
    out.mkdir()
    monkeypatch.setattr(wheels, "build", lambda *_: [])
    monkeypatch.setattr(wheels, "download", lambda *_: libraries)
    offline.collect_wheels(ROOT, ["x86_64"], out, tmp_path, 0)
    assert sorted(text.parent.name for text in out.glob("licenses/*/LICENSE")) == ADDED
    libraries.append(write_wheel(tmp_path, "acme-1"))
    with pytest.raises(MissingLicenceError, match="acme"):
        offline.collect_wheels(ROOT, ["x86_64"], out, tmp_path, 0)


@pytest.mark.parametrize("distribution", CHECKED)
def test_the_added_texts_are_for_the_locked_versions(distribution):
    name, version = distribution.split("-")
    entries = closure.read_lock(ROOT / "requirements.lock") | closure.read_lock(MEMCACHE_LOCK)
    assert f"=={version} " in entries[name.replace("_", "-")]


@pytest.mark.parametrize("plugin", sorted(closure.OWN_DISTRIBUTIONS - {"kvtierd"}))
def test_each_plugin_has_the_projects_licence(plugin):
    assert (ROOT / "plugins" / plugin / "LICENSE").read_text() == (ROOT / "LICENSE").read_text()
