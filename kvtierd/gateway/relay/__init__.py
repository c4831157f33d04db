"""The gateway's own server. It chooses an engine for each request, and passes request and answer on as they are.

A request goes through ``front`` (key, route, queue), ``exchange`` (attempts), ``router`` with ``choice`` (the engine),
``link`` (the connection) and ``stream``. ``endings`` judges how it has ended. ``docs/design/gateway.md`` has the reasons.
"""
