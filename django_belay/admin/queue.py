"""Admin pages for viewing, pausing and configuring queues."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from django import forms
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.text import capfirst
from django.utils.translation import gettext, ngettext
from django.utils.translation import gettext_lazy as _

from django_belay import conf, queues
from django_belay._api.elixir import find_elixir_queues
from django_belay._api.formatting import format_number
from django_belay._api.queue_names import get_spelling_warning
from django_belay.contract import queue_opts
from django_belay.contract.admission import MAX_COUNT
from django_belay.contract.queue_opts import MAX_LIMIT, MAX_PERIOD_S, QueueOpts
from django_belay.db import storage_for_client
from django_belay.explanation.times import format_relative
from django_belay.models import Job, JobState
from django_belay.parsing import is_rate, parse_integer, parse_period, parse_rate
from django_belay.problems.metrics import read_queue, read_workers
from django_belay.problems.obstacles import describe_obstacles
from django_belay.problems.step_rates import read_usage
from django_belay.queries.keys import COUNTS, find_busiest_keys
from django_belay.queues import QueueInfo

from .base import has_perm
from .formatting import with_problem
from .object_actions import ObjectAction, Result, SnapshotForm, describe_values, reject_stale
from .payload import sanitize
from .typed_fields import TypedIntegerField
from .urls import jobs_url

if TYPE_CHECKING:
    from django_belay.admin.named_objects import QueueAdmin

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


class QueueForm(SnapshotForm):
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
    rate_strict = forms.BooleanField(
        label=_("Strict rate limit"),
        required=False,
        help_text=_("Never exceed the rate limit in any interval. Otherwise a burst can be twice as large."),
    )
    rate_per_key = forms.BooleanField(
        label=_("Rate limit per key"),
        required=False,
        help_text=_("Apply the rate limit to each partition key instead of the whole queue."),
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

    def clean(self) -> dict[str, Any]:
        """Validate the options with the parser that workers use."""
        data = super().clean() or {}
        if self.errors:
            return data
        if data["limit_min"] is not None and data["limit_max"] is None:
            self.add_error("limit_max", gettext("This field is required when min concurrency is set."))
            return data
        if data["partition_key"] and not data["partition_column"]:
            self.add_error("partition_column", gettext("This field is required when a partition key is set."))
            return data
        if data["partition_column"] and not data["partition_key"]:
            self.add_error("partition_key", gettext("This field is required when the queue is partitioned."))
            return data
        if data["rate_allowed"] is None:
            # The details that the form filled in go with the limit, but one that the user has entered needs it.
            if any(name.startswith("rate_") and _is_set(data[name]) for name in self.changed_data):
                self.add_error(
                    "rate_allowed", gettext("This field is required when another rate option is set.")
                )
                return data
            data |= {f"rate_{key}": None for key in queue_opts.RATE_KEYS}
        elif is_rate(text := self["rate_allowed"].data or ""):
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


def _is_set(value: object) -> bool:
    return value not in (None, "") and value is not False


def _to_initial(stored: object) -> dict[str, Any]:
    """Convert stored queue options to initial form data, ignoring invalid values."""
    opts = queue_opts.parse(stored)[0]
    limits = opts.limits
    initial: dict[str, Any] = {"global_limit": limits.global_limit}
    if opts.limit is not None:
        minimum, maximum = opts.limit
        initial |= {"limit_max": maximum, "limit_min": None if minimum == maximum else minimum}
    initial |= {f"rate_{key}": value for key, value in queue_opts.to_json(opts).get("rate", {}).items()}
    if limits.partition is not None:
        initial |= {"partition_column": limits.partition.column, "partition_key": limits.partition.key}
    return initial


def _to_options(data: Mapping[str, Any]) -> dict[str, Any]:
    """Convert cleaned form data to queue options, omitting blank fields."""
    values = {key: data[f"rate_{key}"] for key in queue_opts.RATE_KEYS}
    rate = {key: value for key, value in values.items() if _is_set(value)}
    minimum, maximum = data["limit_min"], data["limit_max"]
    partition = [data["partition_column"], data["partition_key"]]
    opts = {
        "limit": maximum if minimum is None else {"min": minimum, "max": maximum},
        "global_limit": data["global_limit"],
        "rate": rate or None,
        "partition": partition if any(partition) else None,
    }
    return {key: value for key, value in opts.items() if value is not None}


class NodeForm(forms.Form):
    """A form for choosing a single node or all nodes."""

    node = forms.ChoiceField(label=_("Node"), required=False)

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        known = {row.node for row in storage_for_client().storage.list_nodes()}
        nodes = sorted(known.union(*(info.paused_nodes for info in queues.list())))
        everywhere = ("", _("All nodes"))
        self.fields["node"].choices = [everywhere, *((node, node) for node in nodes)]  # type: ignore[attr-defined]


def _pause(name: str, data: dict[str, Any]) -> Result:
    node = data["node"] or None
    if queues.has_pause(name, node=node):
        return Result(gettext("The queue is already paused."))
    queues.pause(name, node=node)
    if node is None:
        return Result.logged(gettext("Queue paused."), _("Paused."))
    return Result(gettext("Queue paused on %(node)s.") % data, lambda: gettext("Paused on %(node)s.") % data)


def _resume(name: str, data: dict[str, Any]) -> Result:
    node = data["node"] or None
    had_pause = queues.has_pause(name, node=node)
    info = queues.resume(name, node=node) if had_pause else queues.get(name)
    if queues.is_paused_in_settings(name):
        message = gettext("The queue is still paused in settings.")
    elif info.is_paused:
        message = gettext("The queue is still paused on all nodes.")
    elif info.paused_nodes:
        text = gettext("The queue is still paused on %(nodes)s. Select a node to resume it there.")
        message = text % {"nodes": ", ".join(info.paused_nodes)}
    else:
        message = gettext("Queue resumed.") if had_pause else gettext("The queue is not paused.")
    if not had_pause:
        return Result(message)
    if node is not None:
        return Result(message, lambda: gettext("Pause on %(node)s removed.") % data)
    return Result.logged(message, _("Pause for all nodes removed.") if info.is_paused else _("Resumed."))


def _forget(name: str, data: dict[str, Any]) -> Result:
    before = _to_initial(queues.get(name).opts or {})
    if not queues.delete(name):
        return Result(gettext("The queue already follows its settings."))
    return Result(
        gettext("Queue reset to its settings."),
        lambda: " ".join([gettext("Reset to settings."), describe_values(QueueForm(), before, {})]).rstrip(),
    )


ACTIONS: Final[Sequence[ObjectAction]] = (
    ObjectAction(
        name="pause",
        label=_("Pause"),
        permission="change_queue",
        title=_("Pause queue %(name)s"),
        description=_(
            "Workers will stop claiming jobs from this queue within a few seconds. Running jobs will "
            "continue, and new jobs will wait."
        ),
        perform=_pause,
        form=NodeForm,
    ),
    ObjectAction(
        name="resume",
        label=_("Resume"),
        permission="change_queue",
        title=_("Resume queue %(name)s"),
        description=_(
            "Workers will claim jobs from this queue again. Pauses for all nodes and for individual "
            "nodes must be resumed separately. A queue that is paused in settings stays paused."
        ),
        perform=_resume,
        form=NodeForm,
    ),
    ObjectAction(
        name="forget",
        label=_("Reset to settings"),
        permission="change_queue",
        title=_("Reset queue %(name)s to its settings"),
        description=_("All limits and pauses set at runtime will be removed."),
        perform=_forget,
    ),
)


def get_list_rows() -> Iterator[tuple[str, dict[str, str]]]:
    for info in queues.list():
        yield info.name, _summary(info)


def find(name: str) -> QueueInfo:
    return queues.get(name)


def edit(
    model_admin: QueueAdmin, request: HttpRequest, obj: QueueInfo, extra: dict[str, Any]
) -> HttpResponse:
    form = QueueForm(request.POST if request.method == "POST" else None, initial=_to_initial(obj.opts or {}))
    if form.is_stale:
        return reject_stale(model_admin, request, obj.name)
    if form.is_valid() and model_admin.apply_change(request, obj.name, partial(_save, obj, form)):
        return HttpResponseRedirect(model_admin.change_url(obj.name))
    available = {
        "pause": not obj.is_paused,
        "resume": bool(obj.paused_nodes) or queues.has_pause(obj.name),
        "forget": obj.opts is not None,
    }
    action_names = [name for name in available if available[name]]
    return model_admin.render_page(
        request,
        "queue",
        gettext("Queue %(name)s") % {"name": sanitize(obj.name)},
        name=obj.name,
        jobs_url=jobs_url(queue=obj.name),
        status=_status_badge(obj),
        limits=list(_describe_limits(obj.effective)),
        busiest=_describe_keys(obj) if has_perm(request, "view_job_payload") else None,
        obstacles=_describe_obstacles(request, obj),
        overrides=_describe_fixed_limits(obj.name),
        problems=obj.problems,
        spelling_warning=get_spelling_warning(obj.name),
        has_elixir_jobs=bool(find_elixir_queues()),
        updated=format_relative(obj.updated_at, conf.clock().now()) if obj.updated_at else "",
        action_buttons=model_admin.get_action_buttons(request, obj.name, action_names),
        form=form if model_admin.can_change(request) else None,
        settings=list(_describe_limits(_options_from_settings(obj.name))),
        **extra,
    )


def _save(info: QueueInfo, form: QueueForm) -> Result:
    if queues.check(info.name, form.opts) == (info.opts or {}):
        return Result(gettext("Nothing was changed."))
    after, seconds = _to_initial(queues.put(info.name, **form.opts).opts), round(conf.get().sync_interval_s)
    message = ngettext(
        "Queue saved. Workers will apply the change within %(count)s second.",
        "Queue saved. Workers will apply the change within %(count)s seconds.",
        seconds,
    ) % {"count": seconds}
    is_resized = any(after.get(name) != form.initial.get(name) for name in ("limit_min", "limit_max"))
    if is_resized and _describe_fixed_limits(info.name):
        message = gettext(
            "Queue saved, but the concurrency doesn’t apply to workers that set their own with --queue."
        )
    return Result(message, lambda: describe_values(form, form.initial, after) or gettext("Limits changed."))


def _describe_fixed_limits(name: str) -> list[str]:
    """Name the workers whose command line sets the queue's concurrency."""
    nodes, now = defaultdict[int, set[str]](set), conf.clock().now()
    for worker in read_workers(storage_for_client().storage, now):
        if worker.status in ("working", "stuck") and name in worker.fixed_limits:
            nodes[worker.fixed_limits[name]].add(worker.node.node)
    text = gettext("Workers on %(nodes)s ignore this concurrency, because they were started with %(option)s.")
    return [
        sanitize(text % {"nodes": ", ".join(sorted(nodes[limit])), "option": f"--queue {name}={limit}"})
        for limit in sorted(nodes)
    ]


def _summary(info: QueueInfo) -> dict[str, str]:
    return {
        gettext("State"): _status_badge(info),
        gettext("Effective limits"): with_problem(
            "; ".join(_describe_limits(info.effective)), "; ".join(info.problems)
        ),
        gettext("Source"): gettext("runtime") if queues.has_overrides(info) else gettext("settings"),
    }


def _describe_obstacles(request: HttpRequest, info: QueueInfo) -> str:
    now, with_keys = conf.clock().now(), has_perm(request, "view_job_payload")
    return describe_obstacles(read_queue(info, now), now, rates=read_usage(now), with_keys=with_keys)


def _describe_keys(info: QueueInfo) -> dict[str, Any] | None:
    """Return the table of a partitioned queue's busiest keys."""
    partition = info.effective.limits.partition
    if partition is None:
        return None
    busiest = find_busiest_keys(Job.objects.all(), info.name, partition, conf.clock().now())
    labels = dict(JobState.choices, scheduled=gettext("scheduled"))
    columns = {capfirst(str(labels[name])): name for name in COUNTS}
    rows = [
        (
            format_html("<bdi>{}</bdi>", sanitize(item.key)) if item.key else gettext("(no key)"),
            {label: format_number(getattr(item, name)) for label, name in columns.items()},
        )
        for item in busiest.keys
    ]
    stopped_at = busiest.stopped_at and format_number(busiest.stopped_at)
    return {"heading": sanitize(partition.key), "rows": rows, "columns": columns, "stopped_at": stopped_at}


def _status_badge(info: QueueInfo) -> SafeString:
    if info.is_paused:
        text = gettext("paused in settings") if queues.is_paused_in_settings(info.name) else gettext("paused")
        return format_html('<span class="belay-state belay-paused">{}</span>', text)
    if info.paused_nodes:
        nodes = gettext("paused on %(nodes)s") % {"nodes": ", ".join(info.paused_nodes)}
        return format_html('<span class="belay-state belay-paused">{}</span>', nodes)
    return format_html('<span class="belay-state">{}</span>', gettext("active"))


def _options_from_settings(name: str) -> QueueOpts:
    queue = conf.get().queues.get(name)
    return QueueOpts(limit=conf.DEFAULT_LIMIT) if queue is None else queue.opts


def _describe_limits(opts: QueueOpts) -> Iterator[str]:
    """Yield a short description of each limit that is set."""
    limits = opts.limits
    if opts.limit is not None:
        minimum, maximum = opts.limit
        if minimum == maximum:
            yield gettext("Concurrency: %(max)s per process") % {"max": format_number(maximum)}
        else:
            yield gettext("Concurrency: %(min)s to %(max)s per process") % {
                "min": format_number(minimum),
                "max": format_number(maximum),
            }
    if limits.queue_limit is not None:
        text = gettext("Global concurrency: %(max)s")
        if limits.partition is not None:
            text = gettext("Total limit: %(max)s")
        yield text % {"max": format_number(limits.queue_limit)}
    if limits.partition is not None and limits.global_limit is not None:
        yield gettext("Global concurrency: %(max)s per %(key)s") % {
            "max": format_number(limits.global_limit),
            "key": limits.partition.key,
        }
    if limits.rate is not None:
        rate = limits.rate
        params = {
            "allowed": format_number(rate.allowed),
            "period": format_number(rate.period_s),
            "resource": rate.resource,
        }
        if rate.resource is None:
            yield gettext("Rate limit: %(allowed)s per %(period)s s") % params
        else:
            yield gettext("Rate limit: %(allowed)s per %(period)s s (shared resource %(resource)s)") % params
        if rate.strict:
            yield gettext("Strict rate limit")
        if rate.per_key:
            yield gettext("Rate limit per key")
    if limits.partition is not None:
        yield gettext("Partitioned by %(column)s key %(key)s") % {
            "key": limits.partition.key,
            "column": limits.partition.column,
        }
    if limits.fair:
        yield gettext("Keys take turns")
