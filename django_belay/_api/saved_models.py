"""Tell the engine about the models that a job saves.

A replayed enqueue can follow a save of different data. The last pass of a polling loop looks like a replay of its
first pass, until it leaves out the sleep. So does an enqueue in front of the loop, which must not be repeated. Only
a ``save()`` that enqueues is taken to be new.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Collection
from functools import partial
from typing import Any

from django.db.models import DateTimeField, Model
from django.db.models.signals import post_save, pre_save
from django.dispatch import receiver

from django_belay.engine.durable.attempt import Attempt, current_attempt
from django_belay.engine.durable.calls import path_checks
from django_belay.engine.durable.calls.frames import current_frame
from django_belay.engine.durable.history import arguments
from django_belay.engine.durable.history.fingerprints import fingerprint


@receiver(pre_save)
def _note_save(instance: Any = None, update_fields: Collection[str] | None = None, **_: Any) -> None:
    attempt, frame = current_attempt.get(), current_frame.get()
    if attempt and frame and not frame.parents and isinstance(instance, Model):
        values = {
            field.attname: vars(instance).get(field.attname)
            for field in instance._meta.concrete_fields
            if not isinstance(field, DateTimeField)
            and (update_fields is None or {field.name, field.attname} & set(update_fields))
        }
        attempt.saved = attempt.calls.begun if attempt.has_calls else 0, values


@receiver(post_save)
def _note_saved(
    instance: Any = None, created: bool = False, update_fields: Collection[str] | None = None, **_: Any
) -> None:
    attempt, frame = current_attempt.get(), current_frame.get()
    if not (attempt and frame and isinstance(instance, Model)):
        return
    if frame.parents:
        arguments.note_save(instance, update_fields)
    elif created and not attempt.run.is_first:
        watch = attempt.services.hooks.watch_transactions
        if watch and not watch():  # An earlier run may have rolled a transaction back.
            path_checks.note_insert(attempt.calls, attempt.run.job, instance._meta.label)


def get_fingerprint(attempt: Attempt) -> str | None:
    """Identify the data that the job has last saved outside its steps, if it has made no durable call since."""
    if attempt.saved is None or attempt.saved[0] != attempt.calls.begun:
        return None
    return fingerprint(attempt.saved[1])


def hold(attempt: Attempt, call: str, description: str, repeat: Callable[[], None]) -> None:
    """Repeat or report a skipped enqueue, unless the run goes on to the call that followed its record."""
    report = partial(
        attempt.calls.diverge,
        f"It saved different data and took another path, but skipped {description} that an earlier run made.",
        "Move the save and the enqueue into a step.",
    )
    is_in_save = any(frame.f_code.co_name == "save_base" for frame, _ in traceback.walk_stack(None))
    attempt.effects.hold(call, call, repeat if is_in_save else report)
