"""Read the data in Django's objects. Only ``matches_row()`` uses the database.

Step histories store hashes of the results, so changing a result breaks unfinished jobs.
"""

from collections.abc import Iterable, ValuesView
from contextlib import nullcontext, suppress
from decimal import ROUND_HALF_EVEN, ROUND_HALF_UP, Decimal
from functools import lru_cache
from typing import Any

import django
from django.core.mail import EmailMessage
from django.core.paginator import Page
from django.db import DEFAULT_DB_ALIAS, connections, router, transaction
from django.db.models import NOT_PROVIDED, DecimalField, F, Manager, Model, QuerySet
from django.db.models.expressions import BaseExpression, Col, DatabaseDefault
from django.db.models.fields.files import FieldFile
from django.db.models.lookups import Lookup
from django.db.models.query import RawQuerySet
from django.db.models.query_utils import DeferredAttribute
from django.db.models.signals import post_init
from django.db.models.sql import Query
from django.db.models.sql.where import ExtraWhere, NothingNode
from django.forms import BaseModelForm
from django.utils.functional import Promise
from django.utils.tree import Node

VERSION = django.__version__

_QUERY_TYPES = (Query, Node, BaseExpression, F, ExtraWhere, NothingNode)
_KNOWN_TYPES = (EmailMessage, QuerySet, RawQuerySet, Manager, Page, Promise, *_QUERY_TYPES)
_QUERY_PARTS = (
    "where", "annotations", "values_select", "distinct", "order_by", "standard_ordering", "low_mark",
    "high_mark", "combinator", "combined_queries",
)  # fmt: skip
_EXPRESSION_PARTS = ("value", "name", "key_name", "connector", "descending", "sql", "sqls", "params")


def is_unsaved(value: Any) -> bool:
    # isinstance() would evaluate lazy objects and accept mocks.
    return issubclass(type(value), Model) and (value._state.adding or value.pk is None)


def get_form_instance(value: Any) -> Any:
    return vars(value).get("instance") if issubclass(type(value), BaseModelForm) else None


def unwrap_file(value: Any) -> object:
    """Return what was assigned to a ``FileField``: a stored file's name, or a new file. Other values are unchanged."""
    if not isinstance(value, FieldFile):
        return value
    return value.name if vars(value)["_committed"] else value.file


def as_stored(instance: Any, name: str, value: object) -> object:
    """Return a field's value as its row would give it back, such as ``Decimal("5.00")`` for ``5``."""
    with suppress(Exception):  # It may be invalid, or an expression.
        field = instance._meta.get_field(name)
        value = field.to_python(value)
        if isinstance(field, DecimalField) and isinstance(value, Decimal):
            is_sqlite = connections[instance._state.db or DEFAULT_DB_ALIAS].vendor == "sqlite"
            rounding = ROUND_HALF_EVEN if is_sqlite else ROUND_HALF_UP
            return value.quantize(Decimal(1).scaleb(-field.decimal_places), rounding)
    return value


def reads_as(value: Any, name: str, former: object) -> bool:
    """Return whether merely reading a model's field has replaced its former value, as django-money's descriptor does."""
    with suppress(Exception):
        if issubclass(type(value), Model) and type(former) is not type(vars(value)[name]):
            copy = object.__new__(type(value))
            vars(copy).update(vars(value) | {name: former})
            return bool(getattr(copy, name) == vars(value)[name])
    return False


def matches_row(instance: Any, names: list[str]) -> bool:
    """Return whether these fields have the values in the instance's row."""
    # This fails if one of them isn't a field, the row is gone, or the caller is in an event loop.
    with suppress(Exception):
        database = router.db_for_write(type(instance), instance=instance)
        query = type(instance)._base_manager.using(database).values(*names)
        # An error must not break the step's transaction.
        with transaction.atomic(database) if connections[database].in_atomic_block else nullcontext():
            row = query.get(pk=instance.pk)
        return all(row[name] == as_stored(instance, name, vars(instance)[name]) for name in names)
    return False


def is_deferrable(instance: Any, name: str) -> bool:
    """Return whether a field's descriptor loads a missing value. That of django-money raises ``KeyError``."""
    return isinstance(getattr(type(instance), name, None), DeferredAttribute)


def customizes_loading(instance: Any) -> bool:
    """Return whether code other than Django's runs when a query creates an instance of this model."""
    cls = type(instance)
    has_from_db = getattr(cls.from_db, "__func__", None) is not vars(Model)["from_db"].__func__
    return has_from_db or cls.__init__ is not Model.__init__ or post_init.has_listeners(cls)


def is_known(value: Any) -> bool:
    """Return whether ``split_value()`` reads an object. A saved instance is identified by its primary key."""
    return is_unsaved(value) or issubclass(type(value), _KNOWN_TYPES)


def is_query_part(value: Any) -> bool:
    return issubclass(type(value), _QUERY_TYPES)


def list_recipients(value: Any) -> list[list[str]] | None:
    """Return the recipients of an email, or ``None`` for any other object."""
    if not issubclass(type(value), EmailMessage):
        return None
    return [sorted(map(str, addresses)) for addresses in (value.to, value.cc, value.bcc)]


def split_value(value: Any) -> tuple[object, object] | None:
    """Return the data that identifies an object and its other data, or ``None`` for an unknown object."""
    cls = type(value)
    if issubclass(cls, EmailMessage):
        recipients = [_unordered(addresses) for addresses in (value.to, value.cc, value.bcc)]
        content = [value.from_email, value.body, value.attachments, getattr(value, "alternatives", [])]
        return [value.subject, recipients], content
    identity = _identify(value, cls) or _identify_query_part(value, cls)
    return (identity, None) if identity else None


def _identify(value: Any, cls: type) -> list[object] | None:
    if is_unsaved(value):
        return [value._meta.label_lower, read_given_fields(value)]
    if issubclass(cls, QuerySet):
        return [value.query, value._db]
    if issubclass(cls, RawQuerySet):
        return [value.raw_query, value.params]
    if issubclass(cls, Manager):
        return [value.model._meta.label_lower, value.name, getattr(value, "core_filters", None)]
    if issubclass(cls, Page):  # Reading a page replaces its own queryset with a list.
        rows = value.paginator.object_list
        rows = rows if isinstance(rows, QuerySet) else value.object_list
        return [value.number, value.paginator.per_page, rows]
    if issubclass(cls, Promise):  # Its text would depend on the language and on the deployed translations.
        return [value._args, value._kw]
    return None


def read_given_fields(instance: Any) -> dict[str, object]:
    """Return the fields that are not generated and differ from their defaults, as a new field does not."""
    fields, loaded = {}, vars(instance)
    for name, default in _list_defaults(instance._meta):
        if name in loaded:
            value = getattr(instance, name)
            if value != default and not isinstance(value, DatabaseDefault):
                fields[name] = value
    return fields


@lru_cache(maxsize=1024)
def _list_defaults(options: Any) -> list[tuple[str, object]]:
    """Return the name and the default of each of a model's fields that is not generated."""
    defaults = []
    for field in options.concrete_fields:
        is_automatic = getattr(field, "auto_now", False) or getattr(field, "auto_now_add", False)
        is_computed = callable(field.default) and field.default not in (NOT_PROVIDED, dict, list)
        is_salted = field.name == "password" and hasattr(options.model, "set_password")
        if not (is_automatic or is_computed or is_salted):
            defaults.append((field.attname, field.get_default()))
    return sorted(defaults)


def _identify_query_part(node: Any, cls: type) -> list[object] | None:
    """Read a query's tree. Its SQL would list every column, and compiling it can need a connection."""
    if issubclass(cls, Query):
        tables = (table for alias, table in node.alias_map.items() if node.alias_refcount[alias])
        joins = {table.join_field.name for table in tables if table.join_type}
        return [node.model._meta.label_lower, joins, *(getattr(node, name) for name in _QUERY_PARTS)]
    if issubclass(cls, Node):
        return [node.connector, node.negated, _unordered(node.children)]
    if issubclass(cls, Lookup):
        is_set = node.lookup_name == "in" and isinstance(node.rhs, list | tuple)
        return [node.lookup_name, node.lhs, _unordered(node.rhs) if is_set else node.rhs]
    if issubclass(cls, Col):
        return [str(node.target)]
    if issubclass(cls, BaseExpression | F | ExtraWhere | NothingNode):
        sources: list[object] = getattr(node, "get_source_expressions", list)()
        return [cls.__name__, [vars(node).get(name) for name in _EXPRESSION_PARTS], *filter(None, sources)]
    return None


def _unordered(items: Iterable[object]) -> ValuesView[object]:
    """Return a collection that is compared like a set, but whose items need not be hashable."""
    return dict(enumerate(items)).values()
