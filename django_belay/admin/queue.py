"""Admin pages for viewing, pausing and configuring queues."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, ClassVar

from django import forms
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_belay import conf, queues
from django_belay._api.elixir import find_elixir_queues
from django_belay._api.queue_names import get_spelling_warning
from django_belay.contract.queue_opts import QueueOpts
from django_belay.db import storage_for_client
from django_belay.queues import QueueInfo

from .formatting import format_number, format_relative, with_problem
from .object_actions import NamedObjectAdmin, ObjectAction
from .payload import sanitize
from .queue_form import QueueForm
from .urls import jobs_url


class NodeForm(forms.Form):
    """A form for choosing a single node or all nodes."""

    node = forms.ChoiceField(label=gettext_lazy("Node"), required=False)

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        known = {row.node for row in storage_for_client().storage.list_nodes()}
        nodes = sorted(known.union(*(info.paused_nodes for info in queues.list())))
        everywhere = ("", gettext_lazy("All nodes"))
        self.fields["node"].choices = [everywhere, *((node, node) for node in nodes)]  # type: ignore[attr-defined]


def _pause(name: str, data: dict[str, Any]) -> str:
    queues.pause(name, node=data["node"] or None)
    if data["node"]:
        return _("Queue paused on %(node)s.") % {"node": data["node"]}
    return _("Queue paused.")


def _resume(name: str, data: dict[str, Any]) -> str:
    info = queues.resume(name, node=data["node"] or None)
    if info.is_paused:
        return _("The queue is still paused on all nodes, either in settings or at runtime.")
    if info.paused_nodes:
        return _("Queue resumed, but it is still paused on %(nodes)s.") % {
            "nodes": ", ".join(info.paused_nodes)
        }
    return _("Queue resumed.")


def _reset(name: str, data: dict[str, Any]) -> str:
    queues.delete(name)
    return _("Queue reset to its settings.")


class QueueAdmin(NamedObjectAdmin):
    """Admin for queues, whether defined in settings or at runtime."""

    caption = gettext_lazy("Queues defined in settings or at runtime")

    object_actions: ClassVar = (
        ObjectAction(
            name="pause",
            label=gettext_lazy("Pause"),
            permission="change_queue",
            title=gettext_lazy("Pause queue %(name)s"),
            description=gettext_lazy(
                "Workers will stop claiming jobs from this queue within a few seconds. Running jobs will "
                "continue, and new jobs will wait."
            ),
            perform=_pause,
            log_message=gettext_lazy("Paused."),
            form=NodeForm,
        ),
        ObjectAction(
            name="resume",
            label=gettext_lazy("Resume"),
            permission="change_queue",
            title=gettext_lazy("Resume queue %(name)s"),
            description=gettext_lazy(
                "Workers will claim jobs from this queue again. Pauses for all nodes and for individual "
                "nodes must be resumed separately. A queue that is paused in settings stays paused."
            ),
            perform=_resume,
            log_message=gettext_lazy("Resumed."),
            form=NodeForm,
        ),
        ObjectAction(
            name="forget",
            label=gettext_lazy("Reset to settings"),
            permission="change_queue",
            title=gettext_lazy("Reset queue %(name)s to its settings"),
            description=gettext_lazy("All limits and pauses set at runtime will be removed."),
            perform=_reset,
            log_message=gettext_lazy("Reset to settings."),
        ),
    )

    def get_list_rows(self) -> Iterator[tuple[str, dict[str, str]]]:
        for info in queues.list():
            yield info.name, _summary(info)

    def find(self, name: str) -> QueueInfo:
        return queues.get(name)

    def edit(self, request: HttpRequest, obj: QueueInfo, extra: dict[str, Any]) -> HttpResponse:
        form = QueueForm(request.POST) if request.method == "POST" else QueueForm.from_options(obj.opts or {})
        if form.is_bound and form.is_valid() and self._save(request, obj.name, form):
            return HttpResponseRedirect(self.change_url(obj.name))
        has_overrides = queues.has_overrides(obj)
        paused = obj.is_paused or bool(obj.paused_nodes)
        available = {"pause": True, "resume": paused, "forget": has_overrides or paused}
        action_names = [name for name in available if available[name]]
        context = self.get_page_context(
            request,
            _("Queue %(name)s") % {"name": sanitize(obj.name)},
            name=obj.name,
            jobs_url=jobs_url(queue=obj.name),
            status=_status_badge(obj),
            limits=list(_describe_limits(obj.effective)),
            problems=obj.problems,
            spelling_warning=get_spelling_warning(obj.name),
            has_elixir_jobs=bool(find_elixir_queues()),
            updated=format_relative(obj.updated_at, conf.clock().now()) if obj.updated_at else "",
            action_buttons=self.get_action_buttons(request, obj.name, action_names),
            form=form if self.can_change(request) else None,
            settings=list(_describe_limits(_options_from_settings(obj.name))),
            **extra,
        )
        return TemplateResponse(request, "django_belay/admin/queue.html", context)

    def _save(self, request: HttpRequest, name: str, form: QueueForm) -> bool:
        def put() -> str:
            queues.put(name, **form.opts)
            return ngettext(
                "Queue saved. Workers will apply the change within %(count)s second.",
                "Queue saved. Workers will apply the change within %(count)s seconds.",
                round(conf.get().sync_interval),
            ) % {"count": round(conf.get().sync_interval)}

        return self.apply_change(request, name, put, log_message=lambda: _("Limits changed."))


def _summary(info: QueueInfo) -> dict[str, str]:
    return {
        _("State"): _status_badge(info),
        _("Effective limits"): with_problem(
            "; ".join(_describe_limits(info.effective)), "; ".join(info.problems)
        ),
        _("Source"): _("runtime") if queues.has_overrides(info) else _("settings"),
    }


def _status_badge(info: QueueInfo) -> SafeString:
    if info.is_paused:
        return format_html('<span class="belay-state belay-paused">{}</span>', _("paused"))
    if info.paused_nodes:
        nodes = _("paused on %(nodes)s") % {"nodes": ", ".join(info.paused_nodes)}
        return format_html('<span class="belay-state belay-paused">{}</span>', nodes)
    return format_html('<span class="belay-state">{}</span>', _("active"))


def _options_from_settings(name: str) -> QueueOpts:
    queue = conf.get().queues.get(name)
    if queue is None:
        return QueueOpts(limit=conf.DEFAULT_LIMIT)
    return QueueOpts(limit=queue.limit, limits=queue.limits)


def _describe_limits(opts: QueueOpts) -> Iterator[str]:
    """Yield a short description of each limit that is set."""
    limits = opts.limits
    if opts.limit is not None:
        minimum, maximum = opts.limit
        if minimum == maximum:
            yield _("Concurrency: %(max)s per process") % {"max": format_number(maximum)}
        else:
            yield _("Concurrency: %(min)s to %(max)s per process") % {
                "min": format_number(minimum),
                "max": format_number(maximum),
            }
    if limits.global_limit is not None:
        yield _("Global concurrency: %(max)s") % {"max": format_number(limits.global_limit)}
    if limits.rate is not None:
        rate = limits.rate
        params = {
            "allowed": format_number(rate.allowed),
            "period": format_number(rate.period_s),
            "resource": rate.resource,
        }
        if rate.resource is None:
            yield _("Rate limit: %(allowed)s per %(period)s s") % params
        else:
            yield _("Rate limit: %(allowed)s per %(period)s s (shared resource %(resource)s)") % params
    if limits.partition is not None:
        yield _("Partitioned by %(column)s key %(key)s") % {
            "key": limits.partition.key,
            "column": limits.partition.column,
        }
