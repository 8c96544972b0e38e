"""The form that builds the options for :func:`django_belay.queues.put`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from django import forms
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from django_belay.contract import queue_opts
from django_belay.contract.admission import MAX_COUNT
from django_belay.contract.parsing import is_rate, parse_integer, parse_period, parse_rate
from django_belay.contract.queue_opts import MAX_LIMIT, MAX_PERIOD_S, QueueOpts

from .typed_fields import TypedIntegerField

#: Maps the path of an invalid option to the form field that shows the error.
_FIELDS: Final[Mapping[tuple[str, ...], str]] = {
    ("limit",): "limit_max",
    ("limit", "min"): "limit_min",
    ("limit", "max"): "limit_max",
    ("global_limit",): "global_limit",
    ("rate", "allowed"): "rate_allowed",
    ("rate", "period"): "rate_period",
    ("rate", "resource"): "rate_resource",
    ("rate", "estimate"): "rate_estimate",
    ("partition",): "partition_key",
}


def _integer_field(label: Any, maximum: int, *, minimum: int = 1, **options: Any) -> TypedIntegerField:
    return TypedIntegerField(label=label, required=False, min_value=minimum, max_value=maximum, **options)


class QueueForm(forms.Form):
    """A form for a queue's runtime options. Blank fields fall back to settings."""

    limit_max = _integer_field(
        _("Concurrency"),
        MAX_LIMIT,
        help_text=_("Maximum number of jobs that each worker process runs at once."),
    )
    limit_min = _integer_field(
        _("Min concurrency"),
        MAX_LIMIT,
        help_text=_(
            "If set, each process adjusts its concurrency automatically between this value and the maximum."
        ),
    )
    global_limit = _integer_field(
        _("Global concurrency"),
        MAX_COUNT,
        help_text=_(
            "Maximum number of jobs running at once across all workers. Applies per partition if the queue "
            "is partitioned."
        ),
    )
    rate_allowed = _integer_field(
        _("Rate limit"),
        MAX_COUNT,
        minimum=0,
        parse=lambda text: parse_rate(text)[0] if is_rate(text) else parse_integer(text),
        help_text=_("Maximum number of units per period, or a complete rate such as 100/m."),
    )
    rate_period = _integer_field(
        _("Rate period"),
        MAX_PERIOD_S,
        parse=parse_period,
        help_text=_("Seconds, or a duration such as 5m or 1h."),
    )
    rate_estimate = _integer_field(
        _("Estimated units per job"),
        MAX_COUNT,
        minimum=0,
        help_text=_("Counted against the rate limit until the job reports its actual usage. Defaults to 1."),
    )
    rate_resource = forms.CharField(
        label=_("Shared resource"),
        required=False,
        help_text=_("Queues with the same resource name share one rate limit."),
    )
    partition_column = forms.ChoiceField(
        label=_("Partition by"),
        required=False,
        choices=[("", "—"), ("input", _("Input")), ("meta", _("Meta"))],
        help_text=_(
            "Jobs are grouped by the value of the partition key, and workers alternate between the groups."
        ),
    )
    partition_key = forms.CharField(label=_("Partition key"), required=False)

    @classmethod
    def from_options(cls, opts: object) -> QueueForm:
        """Return an unbound form populated from stored options, ignoring invalid values."""
        return cls(initial=_to_initial(queue_opts.parse(opts)[0]))

    def clean(self) -> dict[str, Any]:
        """Validate the options with the parser that workers use."""
        data = super().clean() or {}
        if self.errors:
            return data
        if data["limit_min"] is not None and data["limit_max"] is None:
            self.add_error("limit_max", gettext("This field is required when min concurrency is set."))
            return data
        if is_rate(text := self["rate_allowed"].data or ""):
            period = parse_rate(text)[1]
            if data["rate_period"] not in (None, period):
                self.add_error(
                    "rate_period", gettext("The rate limit already has a period. Clear this field.")
                )
                return data
            data["rate_period"] = period
        self.opts = _to_options(data)
        for finding in queue_opts.parse(self.opts)[1]:
            subject = "This value" if finding.path in _FIELDS else ".".join(finding.path)
            self.add_error(_FIELDS.get(finding.path), f"{subject} {finding.message}. {finding.hint}")
        return data


def _to_initial(opts: QueueOpts) -> dict[str, Any]:
    """Convert queue options to initial form data."""
    limits = opts.limits
    initial: dict[str, Any] = {"global_limit": limits.global_limit}
    if opts.limit is not None:
        minimum, maximum = opts.limit
        initial |= {"limit_max": maximum, "limit_min": None if minimum == maximum else minimum}
    if limits.rate is not None:
        rate = limits.rate
        initial |= {"rate_allowed": rate.allowed, "rate_period": rate.period_s}
        initial |= {"rate_estimate": rate.estimate, "rate_resource": rate.resource}
    if limits.partition is not None:
        initial |= {"partition_column": limits.partition.column, "partition_key": limits.partition.key}
    return initial


def _to_options(data: Mapping[str, Any]) -> dict[str, Any]:
    """Convert cleaned form data to queue options, omitting blank fields."""
    rate = {
        key: data[f"rate_{key}"]
        for key in queue_opts.RATE_KEYS
        if data[f"rate_{key}"] is not None and data[f"rate_{key}"] != ""
    }
    minimum, maximum = data["limit_min"], data["limit_max"]
    opts = {
        "limit": maximum if minimum is None else {"min": minimum, "max": maximum},
        "global_limit": data["global_limit"],
        "rate": rate or None,
        "partition": [data["partition_column"], data["partition_key"]]
        if data["partition_column"] or data["partition_key"]
        else None,
    }
    return {key: value for key, value in opts.items() if value is not None}
