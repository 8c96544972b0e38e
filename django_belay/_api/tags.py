"""Turn the tags that a caller searches for into the digests that jobs have."""

from collections.abc import Mapping
from datetime import date
from decimal import Decimal
from enum import Enum
from uuid import UUID

from django.db.models import Model

from django_belay import conf
from django_belay._api import reach
from django_belay.conf import tenants
from django_belay.contract.job import JSON
from django_belay.contract.json_encoding import encode_enum
from django_belay.contract.json_value import check_json
from django_belay.engine.enqueueing.rows import collect_meta
from django_belay.engine.enqueueing.tags import get_scope, list_digests, to_text
from django_belay.exceptions import InvalidInput
from django_belay.records.reserved import SCHEMA_KEY
from django_belay.records.tags import TagDigests


def list_tenant_names() -> list[str]:
    """Return the names with which a search can say whose jobs it is about."""
    return [*([SCHEMA_KEY] if tenants.has_schemas() else ()), *(conf.get().identity_meta or ())]


def resolve_tags(tags: Mapping[str, object]) -> TagDigests:
    """Return the digests to search for. The tenant is the caller's, unless ``tags`` names another.

    Raises:
        InvalidInput: A name is not a tag, or a value is invalid.
    """
    config, values = conf.get(), _check(tags)
    scope = _find_scope(values)
    texts = {name: text for name in config.tags if (text := values.get(name)) is not None}
    return {name: list_digests(name, text, scope, config) for name, text in texts.items()}


def lacks_tenant(tags: Mapping[str, object]) -> bool:
    """Return whether a project has tenants, and a search finds only the jobs that belong to none."""
    return bool(list_tenant_names()) and not _find_scope(_check(tags))


def list_unnamed(tags: Mapping[str, object]) -> list[str]:
    """Return the parts of the tenant that neither a search nor its caller gives. It finds only jobs without them."""
    names = [name for name in list_tenant_names() if name not in tags]
    captured = collect_meta(conf.meta_sources()) if names else {}
    return [name for name in names if captured.get(name) is None]


def _find_scope(values: Mapping[str, JSON]) -> dict[str, str]:
    if not list_tenant_names():
        return {}
    if values.get(SCHEMA_KEY) == tenants.get_public_schema():
        values = {**values, SCHEMA_KEY: None}
    captured, tenant = collect_meta(conf.meta_sources()), reach.get_tenant()
    for name in list_tenant_names() if tenant else ():
        if captured.get(name) == tenant != values.get(name, tenant):
            raise InvalidInput(f"another {name} can be chosen only in the public schema.", path="tags")
    return get_scope(captured, captured, values, conf.get())


def _check(tags: Mapping[str, object]) -> dict[str, str | None]:
    known = conf.get().tags
    if not isinstance(tags, Mapping):
        raise InvalidInput(f"must be a dictionary, got {type(tags).__name__}.", path="tags")
    for name in tags:
        if name not in (*known, *list_tenant_names()):
            raise InvalidInput(
                f'{name!r:.60} is not in BELAY["TAGS"], which has {", ".join(known) or "no names"}.',
                path="tags",
            )
    absent = dict.fromkeys(name for name in list_tenant_names() if tags.get(name, "") is None)
    if not any(name in known and name not in absent for name in tags):  # It would match every job.
        raise InvalidInput('must have one of the names in BELAY["TAGS"].', path="tags")
    return absent | {name: _to_text(name, value) for name, value in tags.items() if name not in absent}


def _to_text(name: str, value: object) -> str:
    """Return the text that a value has as a job's argument."""
    value = value.pk if isinstance(value, Model) else value
    value = encode_enum(value) if isinstance(value, Enum) else value
    if value is None:
        raise InvalidInput(f"the value of {name} can't be None.", path="tags")
    if type(value) is date or isinstance(value, UUID | Decimal):
        return str(value)
    return to_text(check_json(value, path=f"tags[{name!r}]"))
