"""Store a saved model instance as a reference to its row."""

from typing import Any

from django.apps import apps
from django.db import connections, router
from django.db.models import Model

from django_belay._compat.django_values import is_unsaved


def describe_instance(instance: Any) -> dict[str, Any]:
    """Return a reference in JSON, or raise ``ValueError`` if the instance has no row."""
    options = instance._meta
    if is_unsaved(instance):
        raise ValueError(f"an unsaved {options.label} cannot be stored. Save it, or pass its values.")
    keys = getattr(options, "pk_fields", [options.pk])
    # Not the instance's own database, which may be another replica in each run.
    database = router.db_for_write(type(instance), instance=instance)
    return {
        "model": options.label,
        "database": database,
        "pk": {field.attname: field.value_to_string(instance) for field in keys},
    }


def locate_instance(reference: dict[str, Any]) -> tuple[type[Model], str, dict[str, Any]]:
    """Return the model, database and primary key of a reference, without reading its row."""
    model, database = apps.get_model(reference["model"]), connections[reference["database"]].alias
    fields = [field for field in model._meta.concrete_fields if field.attname in reference["pk"]]
    return (
        model,
        database,
        {field.attname: field.to_python(reference["pk"][field.attname]) for field in fields},
    )


def load_instance(reference: dict[str, Any], *, is_deleted: bool = False) -> Model:
    """Return the row as it is now. If it was deleted, return an instance that has only its primary key.

    A compensation may itself have deleted the row, and a replay must still get past that call.
    """
    model, database, key = locate_instance(reference)
    instance = None if is_deleted else model._base_manager.using(database).filter(**key).first()
    return instance or model.from_db(database, list(key), list(key.values()))
