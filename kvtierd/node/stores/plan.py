"""Reads plan.json, and reconstructs the failover plans that it lacks.

A restarted daemon must follow a failover even while it cannot make a new plan. The file has only rendered text, so the
master's URLs are substituted there. The first accepted plan replaces the result.
"""

import re
from typing import Any

from kvtierd.plan.model import DirectPlan, FileSpec, MetaAddress, NodePlan, UnitSpec
from kvtierd.plan.network.direct import master_urls

_SERVER_FILES = ("mmc-meta.conf", "mmc-local-admin.conf")  # these name this node, whichever is the master


def restore_plan(stored: Any) -> NodePlan:
    """Parses a stored plan, and rebuilds its failover plans if its clients reach the master directly."""
    plan = NodePlan.from_stored(stored)
    if plan.direct is None or plan.meta is None:
        return plan
    plans = {master: _failover_plan(plan, plan.direct, plan.meta, master) for master in plan.direct.addresses}
    return plan.model_copy(update={"failover_plans": plans})


def _failover_plan(plan: NodePlan, direct: DirectPlan, meta: MetaAddress, master: str) -> NodePlan:
    """Returns a copy of the plan whose clients' files, commands and variables point at ``master``."""
    urls = dict(zip(master_urls(direct, direct.master), master_urls(direct, master), strict=True))
    old_url = re.compile(rf"(?:{'|'.join(map(re.escape, urls))})(?!\d)")

    def replace_master_urls(text: str) -> str:
        return old_url.sub(lambda match: urls[match[0]], text)

    def redirected_file(file: FileSpec) -> FileSpec:
        if file.path.endswith(_SERVER_FILES):
            return file
        return file.model_copy(update={"content": replace_master_urls(file.content)})

    def redirected_unit(unit: UnitSpec) -> UnitSpec:
        if unit.kind not in {"pool", "engine"}:
            return unit
        argv = tuple(replace_master_urls(word) for word in unit.argv)
        env = {name: replace_master_urls(value) for name, value in unit.env.items()}
        return unit.model_copy(update={"argv": argv, "env": env})

    files = tuple(redirected_file(file) for file in plan.files)
    units = tuple(redirected_unit(unit) for unit in plan.units)
    meta = meta.model_copy(
        update={
            "client_meta_url": replace_master_urls(meta.client_meta_url),
            "client_config_store_url": replace_master_urls(meta.client_config_store_url),
        }
    )
    direct = direct.model_copy(update={"master": master})
    return plan.model_copy(
        update={"master": master, "meta": meta, "files": files, "units": units, "direct": direct}
    )
