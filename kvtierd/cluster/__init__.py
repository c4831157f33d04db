"""Leader election (the leader is called the master) and communication between nodes."""

import os

# Units are started while gRPC runs; its fork handlers would only get in their way.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
# gRPC logs every failed handshake to stderr, which any host on the network can trigger.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
