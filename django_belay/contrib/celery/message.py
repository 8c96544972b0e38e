"""A Celery task message, and its stored form."""

import zlib
from base64 import b64decode, b64encode
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from json import JSONDecoder
from typing import Any

from celery import Celery
from celery.utils.time import maybe_iso8601, maybe_make_aware
from kombu import serialization
from kombu.utils import json

from django_belay.contract.job import JSON
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.client")

#: The arguments of ``publish()`` that only concern a broker. The others are properties of the message.
_BROKER_OPTIONS = ("compression", "confirm_timeout", "declare", "retry", "retry_policy", "timeout")
_SCALARS = (str, int, float, type(None))
#: Like Kombu's ``loads()``, which builds a decoder for each call.
load_json = JSONDecoder(object_hook=json.object_hook).decode


@dataclass(frozen=True, kw_only=True)
class Message:
    """A message in version 2 of Celery's protocol.

    The headers, the body and the properties that are not scalars are stored as text, because ``jsonb`` would
    reorder dictionaries and reject some characters and numbers.
    """

    headers: dict[str, Any]
    properties: dict[str, Any]
    body: str
    content_type: str
    content_encoding: str
    is_base64: bool

    @classmethod
    def build(cls, body: object, *, headers: dict[str, Any], serializer: str, **properties: Any) -> Message:
        """Serialize a message from the arguments of Kombu's ``Producer.publish()``."""
        content_type, content_encoding, data = serialization.dumps(body, serializer)
        return cls(
            headers=headers,
            properties={
                name: value
                for name, value in properties.items()
                if name not in _BROKER_OPTIONS and _is_storable(name, value)
            },
            body=data if isinstance(data, str) else b64encode(data).decode(),
            content_type=content_type,
            content_encoding=content_encoding,
            is_base64=not isinstance(data, str),
        )

    @classmethod
    def from_json(cls, value: JSON) -> Message | None:
        if not value:
            return None
        properties = {
            name: load_json(item["json"]) if isinstance(item, dict) else item
            for name, item in value["properties"].items()
        }
        return cls(**{**value, "headers": load_json(value["headers"]), "properties": properties})

    def to_json(self) -> JSON:
        properties = {
            name: item if isinstance(item, _SCALARS) else {"json": json.dumps(item)}
            for name, item in self.properties.items()
        }
        return {**vars(self), "headers": json.dumps(self.headers), "properties": properties}

    def compress(self) -> Message:
        data = self._read_body()
        body = b64encode(zlib.compress(data.encode() if isinstance(data, str) else data)).decode()
        return replace(self, body=body, is_base64=True, properties={**self.properties, "compression": "zlib"})

    def _read_body(self) -> str | bytes:
        if self.properties.get("compression") == "zlib":
            return zlib.decompress(b64decode(self.body))
        return b64decode(self.body) if self.is_base64 else self.body

    @property
    def task_id(self) -> str:
        return str(self.headers["id"])

    @property
    def name(self) -> str:
        return str(self.headers["task"])

    @property
    def retries(self) -> int:
        return int(self.headers.get("retries") or 0)

    def get_time(self, header: str, app: Celery) -> datetime | None:
        """Return the ``eta`` or ``expires`` header. Like Celery's worker, read a naive time as local."""
        value = maybe_iso8601(self.headers.get(header))
        return None if value is None else maybe_make_aware(value, app.timezone).astimezone(UTC)

    def to_request(self, app: Celery, *, hostname: str, queue: str, is_redelivered: bool) -> dict[str, Any]:
        """Return the attributes of ``task.request``.

        Raises:
            ContentDisallowed: The app's ``accept_content`` does not allow the message's serializer.
        """
        args, kwargs, canvas = serialization.loads(
            self._read_body(),
            self.content_type,
            self.content_encoding,
            accept=serialization.prepare_accept_content(app.conf.accept_content),
        )
        return {
            **self.headers,
            **(canvas or {}),
            "args": args,
            "kwargs": kwargs,
            "hostname": hostname,
            "is_eager": False,
            "properties": self.properties,
            "correlation_id": self.properties.get("correlation_id"),
            "reply_to": self.properties.get("reply_to"),
            "delivery_info": {
                "exchange": "",
                "routing_key": queue,
                "priority": self.properties.get("priority"),
                "redelivered": is_redelivered,
            },
        }


def _is_storable(name: str, value: object) -> bool:
    if isinstance(value, _SCALARS):
        return True
    try:
        json.dumps(value)
    except TypeError, ValueError:  # RabbitMQ accepts such an option, for example one for a router.
        logger.warning("The task option %r is not in request.properties, because it is not JSON data.", name)
        return False
    return True


def read_input(value: JSON) -> dict[str, Any]:
    """Restore the dates, decimals and other types that Kombu tags in JSON."""
    return dict(load_json(json.dumps(value)))


def read_arguments(app: Celery, input: JSON) -> dict[str, Any]:
    """Return a dictionary with the ``args`` and ``kwargs`` of a task's job."""
    if (message := Message.from_json(input.get("message"))) is None:
        return read_input(input)
    return message.to_request(app, hostname="", queue="", is_redelivered=False)
