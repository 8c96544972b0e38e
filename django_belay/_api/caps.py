"""Check the name and the key with which a caller addresses a cap."""

from enum import Enum
from uuid import UUID

from django.db.models import Model

from django_belay import conf
from django_belay.conf import tenants
from django_belay.exceptions import InvalidInput
from django_belay.parsing import hint_for
from django_belay.records.quotas import LimitKey, Quota
from django_belay.utils.masking import UNSTORABLE

KEY_TYPES = "a string, an integer, a UUID or a saved model instance"


def get_cap(name: str) -> Quota:
    """Return the quota of a cap in ``RATES``, or raise ``InvalidInput``."""
    caps = {one: quotas[0] for one, quotas in conf.get().rates.items() if quotas[0].is_cap}
    if name not in caps:
        hint = hint_for(name, caps, 'A cap is a limit that has "resets".')
        raise InvalidInput(f'{name!r} is not a cap in BELAY["RATES"]. {hint}')
    return caps[name]


def get_key(name: str, key: object) -> LimitKey:
    """Return a cap's key in the current schema, or raise ``InvalidInput``."""
    if not get_cap(name).per_key:
        if key is not None:
            raise InvalidInput(f"Cap {name!r} is not per key. Omit the key.")
        return LimitKey(name)
    if (text := format_key(key)) is None:
        raise InvalidInput(f"Cap {name!r} needs a key that is {KEY_TYPES}, got {type(key).__name__}.")
    return LimitKey(name, text, tenants.get_current_schema() or "")


def format_key(value: object) -> str | None:
    """Return the text of a limit's key, or ``None`` if the value can't be one."""
    if isinstance(value, Model):
        value = value.pk
    if isinstance(value, Enum):
        value = value.value
    # The text must be storable, and a hash has a NUL character between the schema and the key.
    return UNSTORABLE.sub("\ufffd", str(value)) if isinstance(value, str | int | UUID) else None
