"""Asks this node's gateway for its workers and metrics."""

from collections.abc import Callable

from kvtierd.base.foreign import describe_exception
from kvtierd.base.http import HttpError, TlsFiles, http_request
from kvtierd.base.secrets.files import MASK, read_secret
from kvtierd.errors import KvtierError
from kvtierd.plan.gateway import GatewayDriver, GatewayObservation, GatewayPlan, WorkerState
from kvtierd.plan.model import LOCAL_TLS, HttpCall

MAX_EXPLANATION_BYTES = 500


class GatewayError(KvtierError):
    """Codes: ``gateway.not-here``, ``.no-key``, ``.no-answer``, ``.refused`` and ``.bad-answer``."""

    code = "gateway"


class GatewayRefusedError(GatewayError):
    """The gateway answered with a status that does not mean success."""

    code = "gateway.refused"

    def __init__(self, url: str, status: int, *, why: str = "", hint: str = "") -> None:
        super().__init__(f"{url} answered with status {status}", why=why, hint=hint)
        self.status = status


async def list_workers(
    plan: GatewayPlan, driver: GatewayDriver, *, timeout_seconds: float = 2.0
) -> dict[str, WorkerState]:
    """Fetches the workers that the gateway has now, by ``Worker.id``. Raises ``GatewayError``."""
    return await call_gateway(plan.url, plan.workers_call, driver.read_workers, timeout_seconds)


async def remove_worker(plan: GatewayPlan, removal: HttpCall, *, timeout_seconds: float = 2.0) -> None:
    """Sends the driver's request to remove a worker, with the admin key. Raises ``GatewayError``."""
    key_file = plan.workers_call.bearer_file if plan.workers_call else None
    await call_gateway(plan.url, removal.model_copy(update={"bearer_file": key_file}), bytes, timeout_seconds)


async def scrape_gateway(
    plan: GatewayPlan, driver: GatewayDriver, *, timeout_seconds: float = 2.0
) -> GatewayObservation:
    """Fetches the gateway's metrics and returns the driver's observation of them. Raises ``GatewayError``."""
    # ``metrics_url`` already includes the path.
    call = HttpCall(method="GET", path="")
    return await call_gateway(
        plan.metrics_url, call, lambda body: driver.observe(body.decode()), timeout_seconds
    )


async def call_gateway[T](
    base_url: str,
    call: HttpCall | None,
    read: Callable[[bytes], T],
    timeout_seconds: float,
    read_key: Callable[[str], str] = read_secret,
) -> T:
    """Makes a call to the gateway, and returns what ``read`` makes of the body. Raises ``GatewayError``."""
    if not base_url or call is None:
        raise GatewayError("this node runs no gateway", code="gateway.not-here")
    url = base_url + call.path
    try:
        key = read_key(call.bearer_file) if call.bearer_file else None
    except (OSError, ValueError) as error:
        raise GatewayError(
            f"the gateway's key cannot be read from {call.bearer_file}",
            why=str(error),
            hint="kvtierctl reload writes a new one; then: kvtierctl restart gateway",
            code="gateway.no-key",
        ) from None
    try:
        answer = await http_request(
            url,
            timeout_seconds=timeout_seconds,
            method=call.method,
            json_body=call.body,
            bearer=key,
            tls=TlsFiles(**LOCAL_TLS.model_dump()) if url.startswith("https:") else None,
        )
    except HttpError as error:
        raise GatewayError(error.message, why=error.why, code="gateway.no-answer") from error
    if answer.status not in call.ok:
        body = answer.body if key is None else answer.body.replace(key.encode(), MASK.encode())
        raise GatewayRefusedError(
            url,
            answer.status,
            why=body[:MAX_EXPLANATION_BYTES].decode(errors="replace"),
            hint="it was started with another key: kvtierctl restart gateway" if answer.status == 401 else "",
        )
    try:
        return read(answer.body)
    except Exception as error:  # a plugin may raise anything
        raise GatewayError(
            f"the answer of {url} cannot be read", why=describe_exception(error), code="gateway.bad-answer"
        ) from error
