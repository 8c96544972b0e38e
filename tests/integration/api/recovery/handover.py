"""The state of a relay as JSON, with which another process continues it."""

from dataclasses import fields, is_dataclass
from datetime import datetime

from tests.integration.api.recovery.ledger import Origin
from tests.integration.api.recovery.payments import Charge
from tests.integration.api.recovery.releases import Line, Release
from tests.integration.api.recovery.saga_ledger import Work

COLLECTIONS = {one.__name__: one for one in (dict, list, set, tuple)}
RECORDS = {one.__name__: one for one in (Charge, Line, Origin, Release, Work)}


def dump(relay):
    ledger = {name: value for name, value in vars(relay.ledger).items() if name != "_rows"}
    return encode([relay.clock.now(), {name: getattr(relay, name) for name in relay.carried}, ledger])


def load(relay, state):
    now, *attributes = decode(state)
    relay.clock.set(now)
    for target, values in zip((relay, relay.ledger), attributes, strict=True):
        for name, value in values.items():
            if isinstance(value, dict):  # Keep the class of a Counter or a defaultdict.
                getattr(target, name).update(value)
            else:
                setattr(target, name, value)


def encode(value):
    if isinstance(value, str | int | None):
        return value
    if isinstance(value, datetime):
        return ["datetime", value.isoformat()]
    if isinstance(value, dict):
        return ["dict", *map(encode, value.items())]
    items = [getattr(value, field.name) for field in fields(value)] if is_dataclass(value) else value
    return [type(value).__name__, *map(encode, items)]


def decode(value):
    if not isinstance(value, list):
        return value
    name, items = value[0], map(decode, value[1:])
    if name == "datetime":
        return datetime.fromisoformat(*items)
    return RECORDS[name](*items) if name in RECORDS else COLLECTIONS[name](items)
