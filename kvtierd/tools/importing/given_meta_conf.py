"""Takes over the mmc-meta.conf among the given files, on the same terms as a running MetaService's. Blocking."""

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path

from kvtierd.base.wording import join_names
from kvtierd.errors import KvtierError
from kvtierd.tools.importing.found_engine import FoundEngine
from kvtierd.tools.importing.owners import find_other_owner
from kvtierd.tools.importing.rights import find_engine_account, restrict_to_author


def with_given_meta_conf(engines: Sequence[FoundEngine], confs: Mapping[Path, str]) -> list[FoundEngine]:
    """Returns the engines with the text of the one file in ``confs``, if it has any.

    The MetaService will run as the engines' user, so the file of any other user only adds a remark.

    Raises:
        KvtierError: ``import.unknown`` for several files, or ``import.rights``.
    """
    if not confs:
        return list(engines)
    if len(confs) > 1:
        raise KvtierError(
            "nothing is imported, since a pool has only one MetaService",
            why=f"{join_names([str(path) for path in confs])} each have the keys of a mmc-meta.conf",
            hint="give only the file that your MetaService has in MMC_META_CONFIG_PATH",
            code="import.unknown",
        )
    ((path, text),) = confs.items()
    if owner := find_other_owner(path):
        accounts = [find_engine_account(restrict_to_author(engine)) for engine in engines]
        if not all(account and account.owner[0] == owner.owner[0] for account in accounts):
            remark = (
                f"{path} is not taken over: user {owner.name} can change it, and the engines run as another user;"
                " read it, and give a copy of your own"
            )
            *others, last = engines
            return [*others, dataclasses.replace(last, remarks=(*last.remarks, remark))]
    return [dataclasses.replace(engine, given_meta_conf=text, files_read=[path]) for engine in engines]
