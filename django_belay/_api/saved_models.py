"""Tell the engine about the models that a job saves.

A replayed enqueue can follow a save of different data. The last pass of a polling loop looks like a replay of its
first pass, until it leaves out the sleep. So does an enqueue in front of the loop, which must not be repeated. Only
a ``save()`` that enqueues is taken to be new.
"""

import traceback
from collections.abc import Collection
from typing import Any

from django.db.models import DateTimeField, Model
from django.db.models.signals import post_save, pre_save
from django.dispatch import receiver

from django_belay._api.boundary import running
from django_belay.engine.caller.current import current_job_run, is_outside_steps


@receiver(pre_save)
def _note_save(instance: Any = None, update_fields: Collection[str] | None = None, **_: Any) -> None:
    if is_outside_steps() and isinstance(instance, Model):
        values = {
            field.attname: vars(instance).get(field.attname)
            for field in instance._meta.concrete_fields
            if not isinstance(field, DateTimeField)
            and (update_fields is None or {field.name, field.attname} & set(update_fields))
        }
        running.note_data_to_save(instance, update_fields, values)


@receiver(post_save)
def _note_saved(
    instance: Any = None, created: bool = False, update_fields: Collection[str] | None = None, **_: Any
) -> None:
    if current_job_run.get() is not None and isinstance(instance, Model):
        running.note_saved(instance, created=created, update_fields=update_fields)


def is_in_save() -> bool:
    """Return whether the caller was called by ``Model.save()``, as a ``post_save`` receiver is."""
    return any(frame.f_code.co_name == "save_base" for frame, _ in traceback.walk_stack(None))
