"""Has the MetaService drop the segment of a provider that is gone.

MemCache 1.3.0 frees the memory of a failed or refused save only when its lease ends, after 10 s. If the provider goes
meanwhile, the segment stays for good. It then counts as free memory, so that the pool may never evict again.
A segment also stays, with its keys, if the provider's replay breaks off.
"""

from __future__ import annotations

import asyncio
import contextlib

from kvtierd.endpoint.service import EndpointService
from kvtierd.endpoint.targets import Address, DirectTarget
from kvtierd.errors import EndpointError
from kvtierd.memcache import framing, key_lists

UNMOUNT_SECONDS = 3.0


async def unmount_segment(service: EndpointService, rank: int) -> bool:
    """Has the local MetaService drop the rank's segment, and returns true. Raises ``EndpointError``.

    Returns false, doing nothing, if this is not the master or the rank has a provider. Cuts all links if a provider
    takes the rank meanwhile.
    """
    gate = service.state.gate
    target = service.state.route
    if not isinstance(target, DirectTarget) or gate.has_provider(rank):
        return False
    try:
        async with asyncio.timeout(UNMOUNT_SECONDS):
            await _send_request(target.meta, key_lists.unregister_request(1, rank, [key_lists.DRAM]))
    except (OSError, EOFError) as error:
        raise EndpointError(
            f"the MetaService has not confirmed that it dropped the memory of rank {rank}",
            why=str(error) or "it did not answer in time",
            code="endpoint.unmount",
        ) from error
    finally:
        # A provider that has taken this rank meanwhile may have lost its segment, and must register again.
        if gate.has_provider(rank):
            service.cut()
    return True


async def _send_request(address: Address, request: bytes) -> None:
    """Sends the request on a new connection without a rank, and waits for the answer, which is ignored."""
    reader, writer = await asyncio.open_connection(address.host, address.port)
    with contextlib.closing(writer):
        writer.write(framing.ANONYMOUS_HANDSHAKE)
        await reader.readexactly(framing.SERVER_HANDSHAKE_BYTES)
        writer.write(request)
        await reader.readexactly(framing.FIELDS_AT)
