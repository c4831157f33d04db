"""Plans with whichever release of kvtierd is imported.

As a program it reads ``{NAME: [HOST, SETTINGS]}`` as JSON, and prints each plan with the digests of its units.
"""

import json
import sys
from pathlib import Path

from kvtierd_sglang.driver import SglangDriver
from kvtierd_vllm.ascend import VllmAscendDriver

from kvtierd.plan import planner
from kvtierd.plan.inventory import Inventory
from kvtierd.settings import Settings

HOSTS = Path(__file__).with_name("settings")


def plan(host, settings, **options):
    inventory = Inventory.model_validate_json((HOSTS / host / "inventory.json").read_bytes())
    # The planner has this class in every release, though its own module has changed.
    tools = planner.Toolchain(
        python="/opt/python", run_meta_script="/opt/meta.py", run_pool_script="/opt/pool.py"
    )
    drivers = {"vllm-ascend": VllmAscendDriver(), "sglang": SglangDriver()}
    return planner.make_plan(Settings(**settings), inventory, drivers, tools, **options)


def as_stored(made):
    return {"plan": made.model_dump(mode="json"), "digests": {unit.id: unit.digest for unit in made.units}}


if __name__ == "__main__":
    print(json.dumps({name: as_stored(plan(*case)) for name, case in json.load(sys.stdin).items()}))
