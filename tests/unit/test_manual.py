"""The manual's links resolve, its kvtierctl commands exist, and the quick start's settings give a plan."""

import json
import re
import shutil
import subprocess
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest
from markdown_it import MarkdownIt
from typer.main import get_command
from typer.testing import CliRunner

from kvtierd.cli.app import app
from kvtierd.settings import load_settings
from tests.support.cluster_samples import cluster_samples
from tests.support.samples import BLOCK, check_sample

ROOT = Path(__file__).parents[2]


def tracked() -> list[Path]:
    """The files that git knows; in an export without git, all but those in hidden and built directories."""
    if (ROOT / ".git").exists() and shutil.which("git"):
        command = ["git", "-c", f"safe.directory={ROOT}", "ls-files", "-z"]
        listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True, timeout=60)
        found = [ROOT / name for name in listed.stdout.split("\0")]
    else:
        tops = [top for top in ROOT.iterdir() if top.name[0] != "." and top.name not in {"build", "dist"}]
        found = [file for top in tops for file in (top, *top.rglob("*")) if file.suffix != ".pyc"]
    return sorted(file for file in found if file.is_file())


FILES = tracked()
PAGES = [file for file in FILES if file.suffix == ".md"]
KVTIERCTL = get_command(app)
each_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))


def tokens(text):
    return [t for block in MarkdownIt().enable("table").parse(text) for t in (block, *(block.children or ()))]


def links(text):
    return [t.attrs.get("href") or t.attrs["src"] for t in tokens(text) if t.type in {"link_open", "image"}]


def anchors(page):
    text = re.sub(r"(?s)```.*?```", "", page.read_text())
    slugs = {re.sub(r"[^\w -]", "", h.lower()).replace(" ", "-") for h in re.findall(r"(?m)^#+ (.*)", text)}
    return slugs | set(re.findall(r'<a (?:id|name)="([^"]+)"', text))


def resolves(page, link):
    url = urlsplit(link)
    target = page.parent / unquote(url.path) if url.path else page
    return bool(url.scheme) or (target.exists() and (not url.fragment or url.fragment in anchors(target)))


def unknown_word(line):
    """The first verb or flag that kvtierctl lacks. Values are not checked: pages use placeholders."""
    command, words = KVTIERCTL, iter(line.split(" -- ")[0].split())
    for word in words:
        if word.startswith("-") and word not in {"-", "-h", "--help"}:
            options = {name: p for p in command.params for name in (*p.opts, *p.secondary_opts)}
            option = options.get(word.partition("=")[0])
            if option is None:
                return word
            if not option.is_flag and "=" not in word:
                next(words, None)
        elif hasattr(command, "commands") and word[0].islower():
            if word not in command.commands:
                return word
            command = command.commands[word]
        elif hasattr(command, "commands"):
            break
    return None


@each_page
def test_links_resolve(page):
    assert [link for link in links(page.read_text()) if not resolves(page, link)] == []


@pytest.mark.slow
def test_pages_that_other_files_mention_exist() -> None:
    """Messages, comments and settings name a page by its path, perhaps with an anchor."""
    records = [ROOT / "tests" / name for name in ("fixtures", "compat/released", "compat/stored")]
    mentions = {
        (str(file.relative_to(ROOT)), mention)
        for file in FILES
        if file != Path(__file__) and not any(map(file.is_relative_to, records))
        for mention in re.findall(r"(?<![\w/])docs/[\w/-]+\.md(?:#[\w-]+)?", file.read_text(errors="replace"))
    }
    assert len(mentions) > 20
    assert sorted(one for one in mentions if not resolves(ROOT / "README.md", one[1])) == []


@each_page
def test_commands_exist(page):
    written = BLOCK.sub("", page.read_text())  # the samples have been run
    code = "\n".join(t.content for t in tokens(written) if t.type in {"fence", "code_inline"})
    lines = re.findall(r"\bkvtierctl ([^\n|;&#>)]*)", code.replace("\\\n", " "))
    assert [line for line in lines if unknown_word(line)] == []


def test_mistakes_are_found():
    assert unknown_word("-s file statsu") == "statsu"
    assert unknown_word("conf check FILE --all") == "--all"
    assert not resolves(ROOT / "README.md", "docs/none.md")
    assert not resolves(ROOT / "README.md", "docs/install.md#none")


def linked_files(page):
    return {(page.parent / urlsplit(link).path).resolve() for link in links(page.read_text())}


def test_the_index_lists_every_page():
    index = ROOT / "docs/README.md"
    pages = {*ROOT.glob("docs/*.md"), *ROOT.glob("plugins/kvtierd-*/README.md"), ROOT / "docs/design"}
    translations = set(ROOT.glob("docs/*.zh-CN.md"))  # their English pages link to them
    signposts = {page for page in pages if page.is_file() and "\nThis is now " in page.read_text()}
    assert pages - translations - signposts - linked_files(index) == {index}


def test_a_link_leads_to_every_design_page():
    linked = {file for page in ROOT.glob("docs/**/*.md") for file in linked_files(page) - {page}}
    assert set(ROOT.glob("docs/design/*.md")) - linked == set()


def test_the_example_of_a_real_model_has_what_its_page_uses():
    page = (ROOT / "docs/cpu.md").read_text()
    (engine,) = load_settings(ROOT / "examples/cpu-chat.toml", {}).engine
    assert f"https://huggingface.co/{engine.model}" in page
    assert f"http://127.0.0.1:{engine.port}/v1" in page
    assert f'model="{engine.args["served-model-name"]}"' in page
    assert f"$ {engine.python} " in page
    (environment,) = re.findall(r"vllm-ascend-cpu-[\d.]+", page)
    assert f"/{environment}/bin/python" in (ROOT / "Makefile").read_text()


@pytest.mark.parametrize("host", ["a2-2cards", "a2-8cards"])
def test_the_quick_start_plans_on_a2(host, tmp_path):
    block, _for_a3 = (
        t.content for t in tokens((ROOT / "docs/quickstart.md").read_text()) if t.info == "toml"
    )
    settings = tmp_path / "kvtierd.toml"
    settings.write_text(block)
    inventory = ROOT / f"tests/fixtures/inventory/{host}.json"
    done = CliRunner().invoke(app, ["plan", "--settings", str(settings), "--inventory", str(inventory)])
    assert done.exit_code == 0, done.output
    for word in ("vllm-memcache", "/dev/davinci0", "AscendStoreConnector", "kvtierd_api_guard"):
        assert word in done.output


def test_the_quick_start_plans_on_a3_with_its_holder_in_the_image(tmp_path: Path) -> None:
    blocks = [t.content for t in tokens((ROOT / "docs/quickstart.md").read_text()) if t.info == "toml"]
    settings = tmp_path / "kvtierd.toml"
    settings.write_text("".join(blocks))
    inventory = tmp_path / "a3.json"
    recorded = (ROOT / "tests/fixtures/inventory/a3-16dies.json").read_text()
    inventory.write_text(
        recorded.replace("vllm-memcache-a3", "vllm-memcache")
    )  # the page's name for that image
    options = ["--settings", str(settings), "--inventory", str(inventory)]
    done = CliRunner().invoke(app, ["plan", "--json", *options])
    assert done.exit_code == 0, done.output
    (holder,) = (unit for unit in json.loads(done.stdout)["units"] if unit["kind"] == "pool")
    assert "vllm-memcache" in holder["argv"]


@pytest.mark.parametrize(("name", "command"), [("peers", "peers"), ("status-cluster", "status --cluster")])
def test_the_samples_of_a_cluster_are_what_kvtierctl_prints(name, command):
    check_sample(name, command, cluster_samples()[command])
