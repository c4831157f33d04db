"""The gateway's own server. It passes requests and answers on as they are, and lets SMG choose the engine.

SMG parses each body and writes it anew, so it gets only a stand-in with the model and the prompt. It sends that to the
engine of its choice through the relay, as its HTTP proxy, and the relay sends the client's request in its place.
``docs/design/gateway.md`` has the reasons.
"""
