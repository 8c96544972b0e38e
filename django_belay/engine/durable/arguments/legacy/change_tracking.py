"""Find the attributes that a step reset on a new model instance, if its record lacks their names, as those of 1.2 do."""

from collections.abc import Mapping
from typing import Any

from django_belay.engine.durable.arguments import change_tracking, model_fields
from django_belay.engine.durable.arguments.fingerprints import describe
from django_belay.engine.hooks import DjangoValues


def list_reset(instance: Any, former: Mapping[str, Any], django: DjangoValues) -> list[str]:
    """Return the attributes that depend on the restored fields, unless the row still has a ``former`` value."""
    old, new = (
        change_tracking.read(change_tracking.build_loaded(instance, values, django))
        for values in ({**vars(instance), **former}, vars(instance))
    )
    names = [name for name, parts in new.items() if describe(parts) != describe(old.get(name))]
    for _, row in model_fields.load_rows([instance] if names else []):
        if not any(describe(vars(row)[name]) == describe(value) for name, value in former.items()):
            return names
    return []
