"""Samples of the journal's RPC arguments and results. ``generate.py`` runs this module with a release's code."""

import json
from datetime import UTC, datetime
from typing import get_type_hints

from django_belay.contract.notification import Notification
from django_belay.contract.outcome import Awaiting
from django_belay.storage.journal.rpc import handshake, operations
from django_belay.storage.journal.rpc.codec import build_codec
from tests.compat.samples import describe_value, list_samples


def list_types():
    """Map the name of each argument and result to its type and codec."""
    declarations = {method.__name__: method for method, _ in operations._find_declarations()}
    types = {
        "result of listening": (list[Notification], operations.NOTIFICATIONS_CODEC),
        "argument with several waits": (Awaiting, build_codec(Awaiting, where="test")),
    }
    for name, operation in sorted(operations.OPERATIONS.items()):
        hints = get_type_hints(declarations[operation.method])
        types[f"result of {name}"] = hints["return"], operation.result_codec
        for parameter in operation.parameters:
            types[f"argument {parameter.name} of {name}"] = hints[parameter.name], parameter.codec
    return types


def describe_operations():
    """Map each wire name to its resend rule and its arguments in order."""
    described = {"protocol version": handshake.PROTOCOL}
    for name, operation in sorted(operations.OPERATIONS.items()):
        rule = "read" if operation.is_read_only else "repeatable" if operation.is_repeatable else "write"
        described[name] = [rule, *(parameter.name for parameter in operation.parameters)]
    return described


def build_several_waits():
    other = Awaiting(scope="auction", name="closed", read_scopes=())
    past = datetime(2025, 1, 6, tzinfo=UTC)  # The encoding of a later deadline depends on the clock.
    return Awaiting(scope="job:1", name="bid", read_scopes=("lot",), deadline=past, others=(other,))


def describe():
    """Map the name of each argument and result to the text and the meaning of its samples."""
    described, covered = {}, {"argument": set(), "result": set()}
    for name, (hint, codec) in list_types().items():
        if hint is Awaiting:
            values = [build_several_waits()]
        else:
            values = list_samples(hint, "value", covered=covered[name.split()[0]])
        texts = [json.dumps(codec.to_json(value)) for value in values]
        described[name] = {text: describe_value(codec.from_json(json.loads(text))) for text in texts}
    return described
