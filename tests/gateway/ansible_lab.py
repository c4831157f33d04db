"""Lets the real ansible-core treat the nodes of a lab as hosts."""

import json
import os
import sys
from pathlib import Path

import pytest

from tests.support.environments import CACHE
from tests.support.releases import CHECKOUT

PLAYBOOKS = CHECKOUT / "examples/ansible"
ANSIBLE = os.environ.get("ANSIBLE_PLAYBOOK") or str(CACHE / "ansible-2.22/bin/ansible-playbook")

needs_ansible = pytest.mark.skipif(not Path(ANSIBLE).exists(), reason="needs Ansible: make setup-ansible")


def ansible_environment(directory):
    return {"ANSIBLE_HOME": str(directory), "LC_ALL": "C.UTF-8"}


def write_inventory(directory, nodes, **variables):
    """Writes hosts.json."""
    hosts = {
        node.name: {
            "kvtierd_settings": node.settings,
            "kvtierd_ctl": [*node.hosts.enter(node.number), sys.executable, "-m", "kvtierd.cli"],
        }
        for node in nodes
    }
    variables |= {
        "ansible_connection": "local",
        "ansible_python_interpreter": sys.executable,
        "ansible_pipelining": True,
        "ansible_remote_tmp": directory / "remote",
    }
    inventory = {"kvtierd": {"hosts": hosts, "vars": variables}}
    (directory / "hosts.json").write_text(json.dumps(inventory, default=str))
