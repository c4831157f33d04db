"""The gRPC control service on a unix socket, and its client."""

import os

# Set before grpc is imported: the daemon spawns processes, and gRPC's fork handlers would interfere.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
