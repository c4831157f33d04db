"""What ``kvtierctl import`` gives to a driver's optional ``import_command``, and what it gets back."""

from typing import Any

from pydantic import Field

from kvtierd.plan.record import Record


class EngineCommand(Record):
    """A command that may start an engine.

    Attributes:
        argv: It may begin with other programs, such as ``nohup``.
        files: The text of each ``@FILE`` in it that could be read, by that word, and of its ``--config`` file, by
            the path as it is written. The file of a variable ``*_CONFIG_PATH`` is there as ``@FILE`` too.
        secret_stem: How the names of files for its secrets begin: an absolute path without an extension.
        keep_store: If its L3 is another store than MemCache, it is to keep that and get no pool.
        local_ranks: Above 1, the command starts the first of that many data-parallel ranks on this host. The settings are
            to start them all; ``workers`` and ``device_indexes`` stay those of one.
    """

    argv: tuple[str, ...]
    env: dict[str, str] = Field(default_factory=dict)
    files: dict[str, str] = Field(default_factory=dict)
    secret_stem: str = "/engine"  # noqa: S105 - a path
    keep_store: bool = False
    local_ranks: int = 1


class ImportedEngine(Record):
    """The same engine as settings.

    Attributes:
        settings: Keys of ``[[engine]]``: ``model``, ``host``, ``port``, ``args``, and others such as ``role``.
        options: The command's options by name, as ``split_options`` has them, with the model under ``model``.
        workers: The devices that it needs on this host; ``None`` if the command does not tell.
        uses_pool: Whether MemCache is its L3.
        other_store: The name of its L3, if that is not MemCache and ``keep_store`` can keep it.
        memcache: Keys of mmc-local.conf that the command itself has.
        api_key: The key that clients must send.
        secret_files: The content of files that ``settings`` name, by path. They get mode 0600.
        moved_variables: Variables that are left out, since those files or the settings replace them.
        reasons: Why the planned command differs in an option or variable, by the beginning of its name.
        remarks: What else the operator should know.
        device_indexes: The places of its devices among those that it sees, if they are not the first ones.
        rank_of, rank: If it is a single data-parallel rank: a text that is equal for all ranks of that engine, and its
            number. Such commands are joined; see ``EngineCommand.local_ranks``.
    """

    settings: dict[str, Any]
    options: dict[str, list[str]]
    workers: int | None = 1
    uses_pool: bool = False
    other_store: str = ""
    memcache: dict[str, str] = Field(default_factory=dict)
    api_key: str = ""
    secret_files: dict[str, str] = Field(default_factory=dict)
    moved_variables: tuple[str, ...] = ()
    reasons: dict[str, str] = Field(default_factory=dict)
    remarks: tuple[str, ...] = ()
    device_indexes: tuple[int, ...] = ()
    rank_of: str = ""
    rank: int = 0
