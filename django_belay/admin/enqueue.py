"""The page that runs a job by hand."""

from __future__ import annotations

import inspect
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from django import forms
from django.contrib import messages
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.crypto import salted_hmac
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from django_belay import client, conf
from django_belay._api import queue_names
from django_belay._api.privacy import is_sensitive_argument
from django_belay.exceptions import BelayError, InvalidInput
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job
from django_belay.parsing import clean
from django_belay.records.reserved import ENQUEUED
from django_belay.registry import JobDefinition, Unique, registry
from django_belay.utils.boundary import Real

from .actions.forms import JSONTextField
from .argument_fields import OMITTED, TIME_HELP, ArgumentField, parse_time
from .history import log_changes
from .payload import sanitize
from .typed_fields import ParsedField
from .urls import link, page_url

if TYPE_CHECKING:
    from django_belay.admin.job import JobAdmin

#: The session remembers the jobs of this many submissions.
MAX_REMEMBERED: Final = 20
_SESSION_KEY: Final = "belay_enqueued"


class ArgumentsForm(forms.Form):
    """A field for each parameter of a job. ``**kwargs`` is entered as one JSON object."""

    prefix = "input"
    required_css_class = "required"

    def __init__(self, data: Any, definition: JobDefinition) -> None:
        super().__init__(data)
        compiled = definition.codec.compile()
        for parameter in definition.codec.resolve_parameters():
            name = parameter.name
            is_sensitive = is_sensitive_argument(definition, name)
            self.fields[name] = ArgumentField(parameter, compiled.by_name[name], is_sensitive=is_sensitive)
        if compiled.extra is not None:
            self.fields["**"] = JSONTextField(label=_("Other arguments"), required=False)

    def clean(self) -> dict[str, Any]:
        """Return the job's input."""
        extra = self.cleaned_data.pop("**", None)
        if not isinstance(extra := {} if extra is None else extra, dict):
            raise forms.ValidationError({"**": _('Enter a JSON object, such as {"order_id": 42}.')})
        if repeated := sorted(extra.keys() & self.fields.keys()):
            raise forms.ValidationError({"**": _("%(name)s has its own field.") % {"name": repeated[0]}})
        return {name: value for name, value in self.cleaned_data.items() if value is not OMITTED} | extra


class OptionsForm(forms.Form):
    queue = forms.ChoiceField(label=_("Queue"), required=False)
    run_after = ParsedField(parse_time, label=_("Start time"), required=False, help_text=TIME_HELP)
    # Distinguishes a repeated submission from a second job with the same arguments.
    token = forms.CharField(initial=Real.uuid4, widget=forms.HiddenInput)

    def __init__(self, data: Any, definition: JobDefinition) -> None:
        super().__init__(data, initial={"queue": definition.options.queue})
        queues = sorted(queue_names.get_known_names())
        self.fields["queue"].choices = zip(queues, queues, strict=True)  # type: ignore[attr-defined]
        if definition.options.debounce:
            del self.fields["run_after"]


def add_view(
    model_admin: JobAdmin, request: HttpRequest, form_url: str = "", extra_context: Any = None
) -> HttpResponse:
    """Display the registered kinds, or the form of the chosen one."""
    if not model_admin.has_add_permission(request):
        raise PermissionDenied
    # Another framework's task has no validated signature, and that framework must send it.
    definitions = {item.kind: item for item in registry if not hasattr(item.function, "task")}
    if (kind := request.GET.get("kind", "")) in definitions:
        try:
            return _run_kind(model_admin, request, definitions[kind])
        except BelayError as error:  # For example, an annotation cannot be resolved.
            model_admin.message_user(request, str(error), messages.ERROR)
    elif kind:
        text = gettext("“%(kind)s” is not a job that can be run here.") % {"kind": sanitize(kind)}
        model_admin.message_user(request, text, messages.ERROR)
    query = clean(request.GET.get("q", ""))
    summaries = {kind: _get_help(item).partition("\n\n")[0] for kind, item in sorted(definitions.items())}
    rows = [
        (link(kind, page_url("job_add", kind=kind)), {gettext("Description"): summary})
        for kind, summary in summaries.items()
        if all(word in f"{kind} {summary}".casefold() for word in query.casefold().split())
    ]
    has_tasks = len(definitions) < len(list(registry))
    return model_admin.render_page(
        request, "enqueue_kinds", gettext("Run a job"), query=query, rows=rows, has_tasks=has_tasks
    )


def _run_kind(model_admin: JobAdmin, request: HttpRequest, definition: JobDefinition) -> HttpResponse:
    data = request.POST if request.method == "POST" else None
    arguments, options = ArgumentsForm(data, definition), OptionsForm(data, definition)
    if arguments.is_valid() and options.is_valid():
        try:
            job_id = _enqueue(model_admin, request, definition, arguments.cleaned_data, options.cleaned_data)
        except BelayError as error:
            path = error.path if isinstance(error, InvalidInput) else ""
            name = path.removeprefix("input.").replace("[", ".").partition(".")[0]
            arguments.add_error(name if name in arguments.fields else None, str(error))
        else:
            with suppress(BelayError):  # The job is stored even if the index is behind.
                wait_for_index()
            return HttpResponseRedirect(page_url("job_change", job_id))
    return model_admin.render_page(
        request,
        "enqueue",
        gettext("Run %(kind)s") % {"kind": definition.kind},
        description=_get_help(definition),
        is_encrypted=definition.options.encrypted,
        arguments=arguments,
        options=options,
    )


def _enqueue(
    model_admin: JobAdmin,
    request: HttpRequest,
    definition: JobDefinition,
    input: dict[str, Any],
    data: dict[str, Any],
) -> int:
    """Enqueue the job unless this submission already has, report the outcome and return the job's ID.

    A unique key stops simultaneous submissions. A job's own key takes its place, but may be released when
    the job finishes, so the session also remembers recent submissions.
    """
    typed = sorted(item for item in request.POST.items() if item[0] != "csrfmiddlewaretoken")
    key = salted_hmac(__name__, repr([definition.kind, typed]), algorithm="sha256").hexdigest()[:32]
    recent = dict(request.session.get(_SESSION_KEY, ()))
    options = {name: data[name] for name in ("queue", "run_after") if data.get(name)}
    if not (definition.options.unique or definition.options.debounce):
        options["unique"] = Unique(f"{ENQUEUED}{key}", scope="always")
    job = None if key in recent else client.enqueue_job(definition.kind, input, **options)
    job_id: int = recent[key] if job is None else job.id
    if job is None or (job.duplicate and "unique" in options):
        text = gettext("This form was already submitted. It enqueued job %(id)s.")
    elif job.duplicate and definition.options.unique:
        text = gettext("No job was enqueued because job %(id)s has the same unique key.")
    else:
        row = Job(pk=job_id, kind=definition.kind)
        log_changes(request, [row], lambda: gettext("Enqueued by hand."), at=conf.clock().now())
        text = (
            gettext("This job is debounced, so the call was merged into job %(id)s, which was waiting.")
            if job.duplicate
            else gettext("Job %(id)s was enqueued.")
        )
        request.session[_SESSION_KEY] = [*recent.items(), (key, job_id)][-MAX_REMEMBERED:]
    is_new = job is not None and not job.duplicate
    model_admin.message_user(request, text % {"id": job_id}, messages.SUCCESS if is_new else messages.WARNING)
    return job_id


def _get_help(definition: JobDefinition) -> str:
    return inspect.getdoc(definition.function) or ""
