"""The door: the one port through which other hosts' gateways reach this host's engines, and ask for choices.

``server`` admits a caller, ``passage`` carries its requests, and ``desk`` chooses for it. ``forwards`` has the ports
that handovers need. ``docs/design/door.md`` has the reasons.
"""
