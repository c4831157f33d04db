"""Takes secrets and clients' text out of a reply of the control service, before it leaves the node."""

import functools
from collections.abc import Callable, Iterable
from typing import Any

from kvtierd.base.secrets.redact import Redactor
from kvtierd.node.state import Node
from kvtierd.units.output.client_text import without_log_tags, without_request

# Programs go by these fields, and they quote nothing. A short secret may by chance be equal to one.
_IDENTIFIERS = frozenset(
    {
        "id",
        "unit",
        "name",
        "node",
        "kind",
        "state",
        "code",
        "role",
        "key",
        "model",
        "master",
        "pending_restarts",
    }
)


def secrets_of(node: Node, unit_id: str) -> set[str]:
    """Returns the secrets in the unit's command and environment, both as planned and as running."""
    planned = node.plan.unit(unit_id) if node.plan else None
    specs = (planned, node.supervisor.running_spec(planned)) if planned else ()
    return {secret for spec in specs for secret in spec.masked_values}


def make_mask(secrets: Iterable[str]) -> Callable[[str], str]:
    """Returns a function that takes these secrets, whatever looks like one, and quoted requests out of a text."""
    redact = Redactor(secrets)

    @functools.cache  # the units of a node have many texts in common
    def mask(text: str) -> str:
        return redact(without_request(without_log_tags(text)))

    return mask


def mask_message(message: Any, mask: Callable[[str], str]) -> None:
    """Applies ``mask`` in place to every text of a protobuf message, at any depth, except for identifiers."""
    for field, value in message.ListFields():
        if field.message_type:
            for part in value if field.is_repeated else (value,):
                mask_message(part, mask)
        elif field.type == field.TYPE_STRING and field.name not in _IDENTIFIERS:
            if field.is_repeated:
                value[:] = [mask(text) for text in value]
            else:
                setattr(message, field.name, mask(value))
