"""``write_config.py MODULE:DRIVER DIRECTORY PORT METRICS_PORT URL...``: writes a gateway's files, and prints its command.

It runs in the interpreter of the release that is measured, so that the files are those of that release's own driver.
"""

import json
import os
import pkgutil
import sys
from pathlib import Path

from kvtierd.base.secrets.files import new_secret
from kvtierd.gateway.relay.config import RelayFacts, facts_path
from kvtierd.plan.gateway import GatewayContext, Worker
from kvtierd.settings import GatewaySettings


def main(driver_name: str, directory: str, port: str, metrics_port: str, *urls: str) -> None:
    os.umask(0o077)
    driver = pkgutil.resolve_name(driver_name)()
    key_file = f"{directory}/keys"  # the caller may have written it
    context = GatewayContext(
        settings=GatewaySettings(port=int(port), api_key_file=key_file if Path(key_file).exists() else None),
        python=sys.executable,
        metrics_port=int(metrics_port),
        conf_dir=directory,
        workers_file=f"{directory}/workers.json",
        admin_key_file=f"{directory}/admin.key",
        disaggregated=False,
        aliases={},
    )
    workers = [Worker(id=f"node/engine-{number}/0", url=url) for number, url in enumerate(urls)]
    Path(context.workers_file).write_text(driver.render_workers(workers))
    Path(context.admin_key_file).write_text(new_secret())
    facts_path(context.workers_file).write_bytes(RelayFacts().encode())
    launch = driver.launch(context)
    for file in launch.files:
        Path(file.path).write_text(file.content)
    print(json.dumps(launch.argv))


if __name__ == "__main__":
    main(*sys.argv[1:])
