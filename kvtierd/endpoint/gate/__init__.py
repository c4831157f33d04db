"""Keeps outdated lists of keys away from the MetaService. docs/architecture.md has the argument.

``reuse`` is the gate, of which the master's endpoint has one. It keeps an ``owner`` for each provider, with a table of
``ranges``. ``history`` is what a provider's own endpoint remembers about its list. These four are pure.
``tap`` takes the gate's frames out of a link, and ``wiring`` carries them to the gate, also from a relay process.
"""
