"""The value of ``ctx.receive()``."""

from dataclasses import dataclass

from django_belay.contract.job import JSON


@dataclass(frozen=True, slots=True)
class Message:
    """A message that ``ctx.receive()`` returned.

    Attributes:
        id: Identifies the message to ``ctx.reply()``.
        payload: The JSON value that was sent.
    """

    id: str
    payload: JSON
