"""The pages of queues: how each is set, its limits, and its pauses."""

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
from django_belay.contract.queue_opts import QueueOpts
from django_belay.db import storage_for_client
from django_belay.queues import QueueInfo

from .formatting import ago, number, with_problem
from .object_actions import Deed, NamedAdmin
from .payload import legible
from .queue_form import QueueForm
from .urls import jobs_url


class NodeForm(forms.Form):
    """Everywhere, or on one node."""

    node = forms.ChoiceField(label=gettext_lazy("Where"), required=False)

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        known = {row.node for row in storage_for_client().storage.list_nodes()}
        nodes = sorted(known.union(*(info.paused_nodes for info in queues.list())))
        everywhere = ("", gettext_lazy("on all nodes"))
        self.fields["node"].choices = [everywhere, *((node, node) for node in nodes)]  # type: ignore[attr-defined]


def _pause(name: str, given: dict[str, Any]) -> str:
    queues.pause(name, node=given["node"] or None)
    if given["node"]:
        return _("The queue is paused on %(node)s.") % {"node": given["node"]}
    return _("The queue is paused.")


def _resume(name: str, given: dict[str, Any]) -> str:
    info = queues.resume(name, node=given["node"] or None)
    if info.is_paused:
        return _("Taken back, but the queue is still paused for all nodes, by the settings or at run time.")
    if info.paused_nodes:
        return _("The queue goes on, but not on %(nodes)s.") % {"nodes": ", ".join(info.paused_nodes)}
    return _("The queue goes on.")


def _forget(name: str, given: dict[str, Any]) -> str:
    queues.delete(name)
    return _("The queue is as the settings say.")


class QueueAdmin(NamedAdmin):
    """All queues that the settings or rows name."""

    caption = gettext_lazy("Queues of the settings, and those that were set here")

    deeds: ClassVar = (
        Deed(
            name="pause",
            label=gettext_lazy("Pause"),
            permission="change_queue",
            title=gettext_lazy("Pause queue %(name)s"),
            says=gettext_lazy(
                "Workers take no more jobs from it from their next look on, a few seconds from now. Jobs that run "
                "go on, and new ones wait."
            ),
            do=_pause,
            logged=gettext_lazy("Paused."),
            form=NodeForm,
        ),
        Deed(
            name="resume",
            label=gettext_lazy("Resume"),
            permission="change_queue",
            title=gettext_lazy("Resume queue %(name)s"),
            says=gettext_lazy(
                "Workers take jobs from it again. A pause for all nodes and one for a single node are taken back "
                "one by one; one that stands in the settings stays."
            ),
            do=_resume,
            logged=gettext_lazy("Resumed."),
            form=NodeForm,
        ),
        Deed(
            name="forget",
            label=gettext_lazy("Reset to the settings"),
            permission="change_queue",
            title=gettext_lazy("Set queue %(name)s back to the settings"),
            says=gettext_lazy("Limits that were set here are forgotten, and so are pauses."),
            do=_forget,
            logged=gettext_lazy("Set back to the settings."),
        ),
    )

    def listed(self) -> Iterator[tuple[str, dict[str, str]]]:
        for info in queues.list():
            yield info.name, _facts(info)

    def find(self, name: str) -> QueueInfo:
        return queues.get(name)

    def edit(self, request: HttpRequest, found: QueueInfo, extra: dict[str, Any]) -> HttpResponse:
        form = QueueForm(request.POST) if request.method == "POST" else QueueForm.of(found.opts or {})
        if form.is_bound and form.is_valid() and self._save(request, found.name, form):
            return HttpResponseRedirect(self.page_of(found.name))
        return self._page(request, found, form, extra)

    def _save(self, request: HttpRequest, name: str, form: QueueForm) -> bool:
        def put() -> str:
            queues.put(name, **form.opts)
            return ngettext(
                "Saved. Workers take it up within %(count)s second.",
                "Saved. Workers take it up within %(count)s seconds.",
                round(conf.get().sync_interval),
            ) % {"count": round(conf.get().sync_interval)}

        return self.change(request, name, put, logged=lambda: _("Limits changed."))

    def _page(
        self, request: HttpRequest, info: QueueInfo, form: QueueForm, extra: dict[str, Any]
    ) -> HttpResponse:
        is_set = info.opts is not None
        paused = info.is_paused or bool(info.paused_nodes)
        deeds = ["pause", *(["resume"] if paused else []), *(["forget"] if is_set or paused else [])]
        context = self.framed(
            request,
            _("Queue %(name)s") % {"name": legible(info.name)},
            name=info.name,
            jobs_url=jobs_url(queue=info.name),
            standing=_standing(info),
            limits=_limits(info.effective),
            problems=info.problems,
            updated=ago(info.updated_at, conf.clock().now()) if info.updated_at else "",
            offers=self.offers(request, info.name, deeds),
            form=form if self.may_change(request) else None,
            settings=_limits(_of_settings(info.name)),
            **extra,
        )
        return TemplateResponse(request, "django_belay/admin/queue.html", context)


# -- words ------------------------------------------------------------------------------


def _facts(info: QueueInfo) -> dict[str, str]:
    return {
        _("State"): _standing(info),
        _("Limits in force"): with_problem("; ".join(_limits(info.effective)), "; ".join(info.problems)),
        _("From"): _("settings") if info.opts is None else _("set here"),
    }


def _standing(info: QueueInfo) -> SafeString:
    if info.is_paused:
        return format_html('<span class="belay-state belay-paused">{}</span>', _("paused"))
    if info.paused_nodes:
        nodes = _("paused on %(nodes)s") % {"nodes": ", ".join(info.paused_nodes)}
        return format_html('<span class="belay-state belay-paused">{}</span>', nodes)
    return format_html('<span class="belay-state">{}</span>', _("open"))


def _of_settings(name: str) -> QueueOpts:
    found = conf.get().queues.get(name)
    if found is None:
        return QueueOpts(limit=conf.DEFAULT_LIMIT)
    return QueueOpts(limit=found.limit, limits=found.limits)


def _limits(opts: QueueOpts) -> list[str]:
    """A queue's options, a sentence each."""
    return list(_say(opts))


def _say(opts: QueueOpts) -> Iterator[str]:
    limits = opts.limits
    if opts.limit is not None:
        least, most = opts.limit
        if least == most:
            yield _("%(most)s at a time in a process") % {"most": number(most)}
        else:
            yield _("%(least)s to %(most)s at a time in a process") % {
                "least": number(least),
                "most": number(most),
            }
    if limits.global_limit is not None:
        yield _("%(most)s at a time everywhere") % {"most": number(limits.global_limit)}
    if limits.rate is not None:
        rate = limits.rate
        facts = {
            "allowed": number(rate.allowed),
            "period": number(rate.period_s),
            "resource": rate.resource,
        }
        if rate.resource is None:
            yield _("%(allowed)s units in %(period)s seconds") % facts
        else:
            yield _("%(allowed)s units in %(period)s seconds, shared as %(resource)s") % facts
    if limits.partition is not None:
        yield _("by %(key)s of the %(column)s") % {
            "key": limits.partition.key,
            "column": limits.partition.column,
        }
