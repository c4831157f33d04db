"""Starts SMG with keys read from files, so that none is in a command line or an environment."""

import json
import sys
from pathlib import Path

if __name__ == "__main__":
    from smg.router import Router
    from smg.router_args import RouterArgs

    config = json.loads(Path(sys.argv[1]).read_text())
    args = RouterArgs(**config["options"])
    admin_key = Path(config["admin_key_file"]).read_text().strip()
    args.control_plane_api_keys = [("kvtierd", "kvtierd", admin_key, "admin")]
    if config["api_key_file"]:
        args.api_key = Path(config["api_key_file"]).read_text().strip()
    Router.from_args(args).start()
