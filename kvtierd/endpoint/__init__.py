"""The local endpoint: a proxy that gives engines and pool holders a fixed MetaService address.

It relays to the current MetaService, answers in-flight requests when that fails, holds new ones during a planned
stop and counts traffic. It delays new clients until the *survivors* (clients of the previous MetaService) have
reconnected. It runs independently of the daemon: ``python -m kvtierd.endpoint --config FILE.json``.

In a cluster the MetaService listens only on loopback. The master's endpoint relays to it for local clients and for
the other nodes' endpoints, which connect over mutual TLS (a *hop*).

``service`` assembles the process, ``state.machine`` has its rules, ``relay`` is the data path, ``connect.dial`` and
``inbound.listener`` are a hop's two ends, ``peers`` is its protocol, and ``control`` describes the daemon's commands.
``inbound.peer_relay`` carries the peers' admitted links, in the endpoint or in the processes of ``inbound.relay_pool``.
``gate`` keeps outdated lists of keys away from the MetaService.
"""
