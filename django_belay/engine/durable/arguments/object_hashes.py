"""Hash the objects in a step's argument that its fingerprint leaves out, such as querysets and emails.

Step histories store each hash under the name of the rule that made it, and only hashes with the same name are
compared. To change a rule, raise the number in its name.
"""

import json
from collections import deque
from collections.abc import MappingView, Sequence
from contextlib import suppress
from datetime import date, time
from decimal import Decimal
from typing import Any
from uuid import UUID

from django_belay.engine.durable.arguments.fingerprints import describe, fingerprint
from django_belay.engine.durable.arguments.streams import describe_file, is_file
from django_belay.engine.hooks import DjangoValues

#: The name of the hash of all emails' recipients.
RECIPIENTS = "recipients-1"
#: The start of the name of the hash of dates, times, files and the content of emails.
DETAILS = "details-1"


def is_hashed(value: object, django: DjangoValues) -> bool:
    cls = type(value)
    if cls is dict or cls is list:
        return False
    return django.is_known(value) or issubclass(cls, (range, deque, MappingView)) or is_file(value)


def hash_objects(
    objects: Sequence[object], unsaved: Sequence[object], django: DjangoValues
) -> dict[str, str]:
    """Return the hashes of some objects and unsaved instances. Their order, which may be a set's, doesn't count."""
    if not (objects or unsaved):
        return {}
    hashes = {}
    with suppress(Exception):  # An object that is cyclic or unreadable is not compared.
        recipients = sorted(filter(None, map(django.list_recipients, objects)))
        if recipients:
            hashes[RECIPIENTS] = fingerprint(recipients)
        # These hashes depend on Django's internals, so they are only compared within one version.
        encoder = _Encoder(django)
        texts = [encoder.encode(one) for one in objects if is_hashed(one, django)]
        texts += map(encoder.encode_instance, unsaved)
        hashes[f"data-1-django-{django.VERSION}"] = fingerprint("".join(sorted(texts)))
        if encoder.details:
            hashes[f"{DETAILS}-django-{django.VERSION}"] = fingerprint("".join(sorted(encoder.details)))
    return hashes


class _Encoder(json.JSONEncoder):
    """Writes an object's data as text, and collects its details separately."""

    def __init__(self, django: DjangoValues) -> None:
        super().__init__(sort_keys=True)
        self._django = django
        self.details: list[str] = []

    def encode_instance(self, instance: Any) -> str:
        """Encode an unsaved instance. A step may get thousands, so this avoids ``encode()`` for most fields."""
        texts = []
        for name, value in self._django.read_given_fields(instance).items():
            is_simple = issubclass(type(value), (str, int, float, Decimal, UUID))
            texts.append(f"{name}={describe(value) if is_simple else self.encode(value)}")
        return ",".join(texts) + ";"

    def default(self, value: Any) -> object:
        cls = type(value)
        parts = self._django.split_value(value)
        if parts:
            identity, content = parts
            if content is not None:
                self.details.append(self.encode(content))
            return identity
        if issubclass(cls, (date, time)) or is_file(value):
            self.details.append(describe(describe_file(value) if is_file(value) else value))
            return "detail"
        if cls is range:
            return [value.start, value.stop, value.step]
        if issubclass(cls, deque):
            return list(value)
        if issubclass(cls, MappingView):
            return sorted(map(self.encode, value))
        return describe(value)
