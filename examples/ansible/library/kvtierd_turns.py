"""An Ansible module that divides hosts into turns. The hosts of a turn are changed together."""

from __future__ import annotations

from ansible.module_utils.basic import AnsibleModule


def divide(hosts: list[dict]) -> list[list[str]]:
    """Hosts that share one of their ``ties``, also through others, get the turn of the first of them."""
    turns = []
    waiting = list(hosts)
    while waiting:
        turn = [waiting.pop(0)]
        ties = set(turn[0]["ties"])
        while partners := [host for host in waiting if ties.intersection(host["ties"])]:
            turn += partners
            ties.update(*(host["ties"] for host in partners))
            waiting = [host for host in waiting if host not in partners]
        turns.append([host["name"] for host in turn])
    return turns


def main() -> None:
    module = AnsibleModule(
        argument_spec={
            "hosts": {"type": "list", "elements": "dict", "required": True},
            "forks": {"type": "int", "required": True},
        },
        supports_check_mode=True,
    )
    turns = divide(sorted(module.params["hosts"], key=lambda host: not host["urgent"]))
    largest = max(turns, key=len, default=[])
    # Each part of an engine waits until all the others have applied the settings too.
    if len(largest) > module.params["forks"]:
        module.fail_json(msg=f"{', '.join(largest)} must be changed together. Add --forks {len(largest)}.")
    module.exit_json(turns=turns)


if __name__ == "__main__":
    main()
