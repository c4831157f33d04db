"""The gRPC options and times of the links between peers."""

from typing import Any

from kvtierd.cluster.peers.limits import MAX_MESSAGE_BYTES

# The package and service name in peers.proto.
SERVICE = "kvtierd.v1.Peers"
SENDER_KEY = "kvtierd-node"  # metadata: who calls, for the record when the message itself cannot be read
KEEPALIVE_SECONDS = 1.0  # a dead peer is found within this and the next one
PING_TIMEOUT_SECONDS = 1.0
# In a large cluster a master is pinged by hundreds; there it may take two seconds longer.
LARGE_CLUSTER = 50
LARGE_CLUSTER_KEEPALIVE_SECONDS = 3.0
# The interval at which an unchanged view is resent. Pings detect dead hosts and frozen processes; this detects a
# hung daemon whose gRPC threads still answer pings, and refreshes the view's age.
HEARTBEAT_SECONDS = 20.0
# Must stay well above ``HEARTBEAT_SECONDS``, or a healthy stream without changes counts as silent.
SILENCE_SECONDS = 50.0  # after this the stream is given up


def _milliseconds(seconds: float) -> int:
    return int(seconds * 1000)


_COMMON_OPTIONS: tuple[tuple[str, Any], ...] = (
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_metadata_size", 8 * 1024),
)
SERVER_OPTIONS: tuple[tuple[str, Any], ...] = (
    *_COMMON_OPTIONS,
    ("grpc.so_reuseport", 0),  # or two daemons could share the port and each get half of the calls
    ("grpc.max_concurrent_streams", 16),  # a connection
    ("grpc.server_handshake_timeout_ms", 5000),
    # Clients ping often by our own choice; by default a server takes that for abuse and disconnects.
    ("grpc.http2.max_ping_strikes", 0),
    # Followers find a dead master, so a server need not be quick in finding dead followers.
    ("grpc.keepalive_time_ms", 20_000),
    ("grpc.keepalive_timeout_ms", 5000),
    ("grpc.keepalive_permit_without_calls", 1),  # or every network outage leaves an idle connection for ever
    ("grpc.http2.ping_timeout_ms", 5000),
    ("grpc.http2.max_pings_without_data", 0),
)


def channel_options(*, max_backoff_seconds: float, keepalive_seconds: float) -> tuple[tuple[str, Any], ...]:
    """Returns the gRPC options of a channel to a peer.

    gRPC reconnects by itself, with a jittered back-off of up to ``max_backoff_seconds``.
    """
    return (
        *_COMMON_OPTIONS,
        ("grpc.enable_http_proxy", 0),
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.keepalive_time_ms", _milliseconds(keepalive_seconds)),
        ("grpc.keepalive_timeout_ms", _milliseconds(PING_TIMEOUT_SECONDS)),
        ("grpc.http2.ping_timeout_ms", _milliseconds(PING_TIMEOUT_SECONDS)),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.keepalive_permit_without_calls", 0),
        ("grpc.initial_reconnect_backoff_ms", 200),
        ("grpc.min_reconnect_backoff_ms", 2000),  # and so long an attempt may take, TLS included
        ("grpc.max_reconnect_backoff_ms", _milliseconds(max_backoff_seconds)),
        ("grpc.client_idle_timeout_ms", 60_000),
    )
