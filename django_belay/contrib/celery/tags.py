"""A task inherits the tags of the tasks whose results it is given, or else of the later calls that its message holds.

The next task of a chain and a callback get the result of the task that sends them. A chord's body gets those of the
whole header, but is sent by its last task or by ``celery.chord_unlock``, depending on the result backend. Each task of
a header therefore leaves its tags under the ID of its group.
"""

import hashlib
from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final

from django_belay import conf
from django_belay.contract.job import JSON
from django_belay.contract.json_value import json_text
from django_belay.contrib.celery import unique_key
from django_belay.contrib.celery.canvas import CHORD_UNLOCK, iter_later_calls, list_first_tasks
from django_belay.engine.enqueueing.tags import Tagger
from django_belay.records.reserved import LATER_TAG
from django_belay.records.tags import Tags, layer_tags, merge_tags, select_values, without_later
from django_belay.registry import registry
from django_belay.storage.base import Storage

_TAGS: Final = "tags:"


def note_header(storage: Storage, request: Mapping[str, Any], tags: Tags, now: datetime) -> None:
    """Store a task's tags for the body of its chord, if it has one. Equal tags share a signal."""
    if tags and request.get("chord") and request.get("group"):
        tags = without_later(tags)
        name = _TAGS + hashlib.sha256(json_text(sorted(tags.items())).encode()).hexdigest()[:32]
        storage.write_signal(unique_key(request["group"]), name, tags, now=now)


def add_later_tags(tags: Tags, request: Mapping[str, Any], meta: Mapping[str, JSON]) -> Tags:
    """Return a task's tags, with any missing value taken from the later calls in its message."""
    later = merge_tags(
        Tagger(registry.find(name), meta, conf.get(), own_meta={}).derive(call)
        for name, call in iter_later_calls(request)
    )
    marks: Tags = {LATER_TAG + name: None for name in select_values(later) if not tags.get(name)}
    return layer_tags(tags | marks, later, tags) if marks else tags


def find_given_tags(storage: Storage, name: str, request: Mapping[str, Any], tags: Tags) -> Tags | None:
    """Return what a task inherits, given its sender's request and tags, or ``None`` if it is given no result."""
    following = [*(request.get("chain") or ())[-1:], *(request.get("callbacks") or ())]
    if any(one["task"] == name for one in list_first_tasks(following)):
        return without_later(tags)
    is_unlock = request.get("task") == CHORD_UNLOCK
    group_id, body = request["args"][:2] if is_unlock else (request.get("group"), request.get("chord"))
    if not (group_id and body):
        return None
    if not any(one["task"] == name and not one.get("immutable") for one in list_first_tasks([body])):
        return None
    signals = storage.list_signals(unique_key(group_id))
    return merge_tags(signal.payload for signal in signals if signal.name.startswith(_TAGS))
