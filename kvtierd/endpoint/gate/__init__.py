"""Keeps keys from pointing at wrong bytes. docs/design/proof-no-wrong-bytes.md has the argument.

``reuse`` is the gate, of which the master's endpoint has one. It keeps a ``provider`` for each rank with memory, whose
``ledger`` has a table of ``ranges``. ``grants`` holds writers back, ``lost_leases`` knows when copies from before a
broken link have ended, ``load`` when the gate must step aside, and ``list_status`` is what a provider's own endpoint
remembers about its list of keys. All of these are pure, and send their frames through an ``outbox``. ``tap`` takes the
gate's frames out of a link, and ``wiring`` carries them to the gate, also from a relay process.
"""
