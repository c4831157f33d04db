"""kvtierctl import of systemd units. tests/systemd/test_unit_import.py compares the reader with systemd itself."""

import os
import pwd
import tomllib
from pathlib import Path

import pytest

from kvtierd.cli import main
from kvtierd.errors import KvtierError
from kvtierd.tools.importing import service_files
from kvtierd.tools.importing.scripts import find_engines_in_files

HOST = Path(__file__).parents[3] / "fixtures/inventory/a2-8cards.json"
START = "ExecStart=/usr/local/python3.11.14/bin/vllm serve /m"
DOCKER = "--name box --device /dev/davinci3 -e A image"


@pytest.fixture(autouse=True)
def in_own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(service_files, "SYSTEM_DIRECTORIES", (f"{tmp_path}/etc", f"{tmp_path}/lib"))


def write(name, *lines):
    path = Path(name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(lines).replace("HERE", os.getcwd()) + "\n")
    return path


def unit(*lines, name="llm.service"):
    return write(name, "[Service]", *lines)


def engines(*files):
    return find_engines_in_files([Path(file) for file in files], lambda argv: "vllm serve" in " ".join(argv))


def engine(*files):
    (only,) = engines(*files)
    return only


def refusal(*files):
    with pytest.raises(KvtierError) as raised:
        engines(*files)
    return raised.value.why


def test_a_unit_becomes_settings_and_is_to_be_disabled(capsys):
    write("llm.env", "CARDS=2", "ASCEND_RT_VISIBLE_DEVICES=4,5", "VLLM_API_KEY=sesame-1234").chmod(0o600)
    unit(
        "EnvironmentFile=HERE/llm.env",
        "CPUAffinity=0-3 8",
        "CPUAffinity=9",
        "Nice=-5",
        "MemoryMax=1.5T",
        f"{START} \\",
        "  -tp $CARDS --port 8123",
    )
    with pytest.raises(SystemExit):
        main(["import", "llm.service", "--inventory", str(HOST), "--output", "out.toml"])
    (table,) = tomllib.loads(Path("out.toml").read_text())["engine"]
    expected = {"devices": [4, 5], "port": 8123, "cpus": "0-3,8-9", "nice": -5, "memory_max": "1536GiB"}
    assert {key: table[key] for key in expected} == expected
    assert Path(table["api_key_file"]).read_text() == "sesame-1234\n"
    assert Path("out.toml").stat().st_mode & 0o777 == 0o600
    printed = capsys.readouterr().out
    assert printed.index("systemctl disable --now llm.service") < printed.index(
        "systemctl enable --now kvtierd"
    )


@pytest.mark.parametrize("files", [["llm.service", "go.sh"], ["go.sh", "llm.service"], ["llm.service"]])
@pytest.mark.parametrize("start", ["/bin/bash go.sh /m", "HERE/go.sh /m", "/bin/sh -c 'exec ./go.sh /m'"])
def test_a_script_gets_the_units_user_variables_and_arguments(files, start):
    write("go.sh", "#!/bin/bash", 'exec vllm serve "$1" --port "${PORT:-1}" --download-dir "$HOME"')
    unit("User=nobody", "WorkingDirectory=HERE", "Environment=PORT=2", f"ExecStart={start}")
    found = engine(*files)
    assert found.argv[2:] == ("/m", "--port", "2", "--download-dir", pwd.getpwnam("nobody").pw_dir)
    assert (found.user, found.env, found.directory) == ("nobody", {"PORT": "2"}, os.getcwd())


def test_the_interpreter_is_that_of_the_units_path():
    file = unit("Environment=PATH=HERE/tools:HERE/env/bin:/usr/bin", "ExecStart=/usr/bin/env vllm serve /m")
    assert "write its interpreter" in engine(file).remarks[0]
    for name in ("tools/python3", "env/bin/python3", "env/bin/vllm"):
        write(name).chmod(0o755)
    assert engine(file).python == f"{os.getcwd()}/env/bin/python3"
    assert engine(unit("Environment=PATH=HERE/env/bin", "ExecStart=vllm serve /m")).python == ""


def test_a_user_that_this_host_lacks_is_kept_with_a_note():
    found = engine(unit("User=NOBODY", START))
    assert found.user == "NOBODY"
    assert "has no user NOBODY" in found.remarks[0]


def test_a_unit_that_reaches_no_engine_is_not_passed_over():
    script = write("other.sh", "vllm serve /m")
    assert "/nowhere/go.sh" in refusal(unit("ExecStart=/bin/bash /nowhere/go.sh"))
    assert "llm.service:3" in refusal(unit("User=nobody", "ExecStart=/nowhere/launcher"), script)


@pytest.mark.parametrize(
    ("written", "words"),
    [
        (r"""'{"a": 1}' "b c"d \x41\s\; \; '' """, ['{"a": 1}', "b cd", r"A \;", ";", ""]),
        ("$A ${A} x${A} $$A $EXTRA_ARGS", ["1", "2 3", "1 '2 3'", "x1 '2 3'", "$A"]),
        ("a\\\n# b \\\n; c\n d", ["a", "d"]),
        ("%n %N %% %S 9%", ["llm.service", "llm", "%", "/var/lib", "9%"]),
    ],
)
def test_words(written, words):
    assert (
        list(engine(unit("""Environment="A=1 '2 3'" # a comment""", f"{START} {written}")).argv[3:]) == words
    )


def test_systemd_expands_before_the_shell_does():
    found = engine(unit("Environment=A=1", "ExecStart=/bin/bash -c 'A=2; vllm serve ${A} $A $${A} ${B:-3}'"))
    assert found.argv[2:] == ("1", "2", "2", "3")


@pytest.mark.parametrize(
    ("program", "user", "word"),
    [
        ("-@/b/vllm shown", "nobody", "1"),
        (":/b/vllm", "nobody", "$A"),
        ("+/b/vllm", "", "1"),
        ("!!/b/vllm", "nobody", "1"),
    ],
)
def test_prefixes(program, user, word):
    found = engine(unit("User=nobody", "Environment=A=1", f"ExecStart={program} serve $A"))
    assert (found.user, found.argv) == (user, ("/b/vllm", "serve", word))


def test_environment_files_override_the_unit():
    write("d/1.env", "; comment", " A = x  y ", r'B="a\"\n"', "C=1\\", "2", 'D={"e": 1}', "E=old", "F=1")
    write("d/2.env", "E='#", "'")
    lines = [
        "EnvironmentFile=HERE/d/*.env",
        "EnvironmentFile=-/nowhere",
        "Environment=A=0",
        "UnsetEnvironment=F",
    ]
    found = engine(unit("Environment=G=1", "Environment=", *lines, START))
    assert found.env == {"A": "x  y", "B": r'a"\n', "C": "12", "D": '{"e": 1}', "E": "#\n"}
    assert "the optional /nowhere is not on this host" in found.remarks[0]


@pytest.mark.parametrize(
    "line",
    [
        "export A=sesame",
        "A=sesame # b",
        "A= # sesame",
        'A="sesame',
        "sesame",
        "=sesame",
        "A=“sesame”",
        "# a \\",
    ],
)
def test_a_mistake_in_an_environment_file_stops_with_its_line(line):
    why = refusal(write("a.env", "Y=1", line, "Z=1"), unit("EnvironmentFile=/nowhere/a.env", START))
    assert why.startswith("a.env:2: ")
    assert "sesame" not in why


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to another user")
@pytest.mark.parametrize("optional", ["", "-"])
def test_a_users_unit_cannot_name_a_file_of_roots(optional):
    write("a.env", "A=1").chmod(0o600)
    file = unit(f"EnvironmentFile={optional}HERE/a.env", START)
    assert engine(file).env == {"A": "1"}
    os.chown(file, pwd.getpwnam("nobody").pw_uid, -1)
    assert "may not read it" in refusal(file)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        (f"{START} \\ ", "followed by a blank"),
        ("--api-key=sesame", "does not end with a backslash"),
        (f"{START} --port=$A", "write ${A}"),
        (f"{START} ${{B:-sesame}}", "write ${B}"),
        (f"{START} $A/sesame", "more than a name"),
        (f"{START} --api-key $KEY", "$KEY is not set"),
        (f"{START} > log", "no shell"),
        (f"{START} # sesame", "no shell"),
        (f"{START} ; /bin/true", "another command"),
        (f"{START} 'sesame", "not closed"),
        (f"{START} %H", "%H"),
        (rf"{START} \x01", "U+0001"),
        (rf"{START} \Uffffffff", "not UTF-8"),
        pytest.param(f"{START} {'${A}' * 20_000}", "expands to more", id="budget"),
        ("ExecStart=${A}/vllm serve /m", "absolute path"),
        ("Environment=B=a sesame", "word 2"),
        ("Environment=B=1 # B=sesame", "systemd sets B"),
        (r"Environment=B=\.sesame", "unknown escape"),
        ("EnvironmentFile=/nowhere", "not on this host"),
        ('WorkingDirectory="/a"', "absolute path"),
        ("user=nobody", "mean User"),
        ("Usr=nobody", "mean User"),
        ("User=nobody # a", "not the name"),
        ("DynamicUser=yes", "make an account"),
        ("BindReadOnlyPaths=/a:/m", "other files"),
        ("IPAddressDeny=any", "who can reach"),
        ("DeviceAllow=/dev/davinci3 rw", "chooses cards"),
        ("CPUAffinity=numa", "list of CPUs"),
        pytest.param(f"CPUAffinity={' '.join(map(str, range(2000)))}", "ranges", id="cpu ranges"),
        ("MemoryMax=3GiB", "not a size"),
    ],
)
def test_what_stops_the_import_has_its_line(line, cause):
    why = refusal(unit("Environment=A=1", line, "" if line.startswith("ExecStart") else START))
    assert why.startswith("llm.service:3: ")
    assert cause in why
    assert "sesame" not in why


def test_every_other_directive_is_listed():
    others = [
        "Restart=always",
        "ExecStartPre=/bin/a sesame",
        "LimitNOFILE=9",
        "OfNextYear=1",
        "Group=cards",
        "MemoryMax=9%",
    ]
    sandbox = ["ProtectSystem=strict", "CapabilityBoundingSet=", "PrivateTmp=no", "DynamicUser=no"]
    remarks = "\n".join(engine(unit(START, *others, *sandbox)).remarks)
    assert [line for line in others if line.partition("=")[0] not in remarks] == []
    (lost,) = [remark for remark in remarks.splitlines() if "SANDBOX IS LOST" in remark]
    assert lost.endswith("without ProtectSystem, CapabilityBoundingSet")
    assert "sesame" not in remarks


def test_drop_ins_of_an_installed_unit():
    file = unit(START, name="lib/a-b.service")
    unit("Environment=A=hidden B=hidden", name="lib/a-b.service.d/1.conf")
    unit("Environment=A=1 C=1", name="etc/a-b.service.d/1.conf")
    unit("Environment=C=2", "ExecStart=", f"{START}2", name="lib/a-.service.d/2.conf")
    unit("User=masked", name="lib/service.d/3.conf")
    Path("etc/a-b.service.d/3.conf").symlink_to(os.devnull)
    found = engine(file)
    assert (found.argv[2], found.env, found.user) == ("/m2", {"A": "1", "C": "2"}, "")
    assert "1.conf is not read" in engine(unit(START, name="a-b.service")).remarks[0]
    unit(START, name="etc/a-b.service")
    assert "in its place" in refusal(file)


def test_a_given_drop_in_needs_its_unit():
    drop_in = unit("ExecStart=", f"{START}2", name="override.conf")
    assert engine(drop_in, unit(START)).argv[2] == "/m2"
    assert "drop-in" in refusal(drop_in)
    assert "override.conf:2: systemd refuses a second" in refusal(
        unit(START), unit(START, name="override.conf")
    )


@pytest.mark.parametrize("is_linked", [False, True])
def test_instances_of_a_template(is_linked):
    template = unit(f"{START}/%I", name="llm@.service")
    names = ["llm@a-b.service", "llm@c.service"]
    for name in names if is_linked else ():
        Path(name).symlink_to(template)
    assert [(each.argv[2], each.disable_command, each.remarks) for each in engines(*names)] == [
        ("/m/a/b", "systemctl disable --now llm@a-b.service", ()),
        ("/m/c", "systemctl disable --now llm@c.service", ()),
    ]
    assert "llm@INSTANCE.service" in refusal(template)


def test_the_output_of_systemctl_cat():
    lines = [
        "# /etc/systemd/system/a.service",
        "[Service]",
        START,
        "",
        "# /etc/systemd/system/a.service.d/b.conf",
    ]
    found = engine(write("saved.txt", *lines, "[Service]", "User=nobody"))
    assert (found.user, found.disable_command) == ("nobody", "systemctl disable --now a.service")
    assert "saved.txt:6: systemd ignores User outside" in refusal(write("saved.txt", *lines, "User=nobody"))


def test_a_user_unit_never_becomes_an_engine_of_root():
    home = pwd.getpwnam("daemon").pw_dir
    lines = ["[Service]", "ExecStart=+%h/vllm serve /m", "[Install]", "WantedBy=default.target"]
    found = engine(write("saved.txt", f"# {home}/.config/systemd/user/a.service", *lines))
    assert (found.user, found.directory, found.argv[0]) == ("daemon", home, f"{home}/vllm")
    assert found.disable_command.startswith("systemctl --user disable --now a.service")
    assert "add User=" in refusal(write("copy.service", *lines))


@pytest.mark.parametrize(
    "lines",
    [
        ["ExecStartPre=-/bin/docker rm box", f"ExecStart=/bin/docker run {DOCKER} vllm serve /m"],
        [f"ExecStartPre=/bin/docker create {DOCKER} vllm serve /m", "ExecStart=/bin/docker start -a box"],
        [
            f"ExecStartPre=/bin/docker run -d {DOCKER} sleep inf",
            "ExecStart=/bin/docker exec box vllm serve /m",
        ],
    ],
)
def test_a_container_gets_only_what_docker_passes_on(lines):
    found = engine(unit("Environment=A=1 B=2", "CPUAffinity=1", *lines))
    assert (found.container.image, found.env, found.settings) == ("image", {"A": "1"}, {})
    assert found.disable_command == "systemctl disable --now llm.service"


def test_a_container_may_come_from_another_file():
    file = unit("ExecStart=/bin/docker exec box vllm serve /m")
    assert engine(file, write("make.sh", f"A=1 docker run -d {DOCKER} bash")).container.image == "image"


def test_a_script_that_writes_a_unit_is_not_taken_for_one():
    assert "writes a unit" in refusal(write("install.sh", "cat > a.service <<END", "[Service]", START, "END"))
