"""The page of a cap, which lists the usage of its keys in one period and changes their amounts."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from django import forms
from django.contrib import messages
from django.contrib.admin.utils import unquote
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.html import format_html
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from django_belay._api import caps
from django_belay._api.boundary import writes
from django_belay._api.control import submit
from django_belay._api.formatting import format_dollars, format_number
from django_belay.admin.base import has_perm
from django_belay.admin.formatting import tone_badge
from django_belay.admin.object_actions import Result
from django_belay.admin.payload import sanitize
from django_belay.admin.typed_fields import ParsedField
from django_belay.admin.urls import link, page_url
from django_belay.conf import tenants
from django_belay.contract.money import to_micros
from django_belay.exceptions import InvalidInput
from django_belay.parsing import parse_integer, parse_money
from django_belay.problems.caps import list_usage, parse_period
from django_belay.problems.step_rates import describe_quota, format_units
from django_belay.queries.keys import MAX_KEY_BYTES
from django_belay.records.quotas import CapUsage, LimitKey, Quota
from django_belay.utils.masking import mask_and_truncate

if TYPE_CHECKING:
    from django_belay.admin.single_pages import OverviewAdmin

#: The number of keys on the page. A search finds the others.
MAX_ROWS: Final = 100


def _list_schemas() -> list[tuple[str, str]]:
    rows = tenants.get_model()._default_manager.using(tenants.get_alias())
    names = rows.values_list("schema_name", flat=True)
    return [(name, name) for name in sorted({"", tenants.get_public_schema(), *names})]


class AmountForm(forms.Form):
    """A form for the amount of a listed key, or of one that the user enters."""

    key = forms.CharField(label=_("Key"))
    schema = forms.ChoiceField(label=_("Schema"), choices=_list_schemas)
    amount = ParsedField(
        partial(parse_integer, minimum=0),
        label=_("Amount"),
        required=False,
        help_text=_("It applies to this period and all later ones. Leave it blank to restore the setting."),
    )

    def __init__(self, data: Any, name: str, cap: Quota, listed: CapUsage | None) -> None:
        super().__init__(data)
        self.name, self.cap, self.listed = name, cap, listed
        if listed or not cap.per_key:
            del self.fields["key"]
        if listed or not (cap.per_key and tenants.has_schemas()):
            del self.fields["schema"]
        if cap.unit == "usd":
            self.fields["amount"].parse = lambda text: to_micros(parse_money(text))  # type: ignore[attr-defined]

    def save(self) -> Result:
        data, cap = self.cleaned_data, self.cap
        amount, schema = data["amount"], data.get("schema", "")
        key = LimitKey(
            self.name, data.get("key", ""), "" if schema == tenants.get_public_schema() else schema
        )
        if self.listed:
            key = LimitKey(self.name, self.listed.key, self.listed.schema)
        submit(writes.PutCap(key, *((amount, None) if cap.unit == "usd" else (None, amount))), bool)

        def describe() -> str:  # The log must not contain the key.
            if amount is None:
                return gettext("Amount reset to the setting.")
            return gettext("Amount set to %(amount)s.") % {"amount": format_units(cap, amount)}

        return Result(describe(), describe)


def can_view(request: HttpRequest, cap: Quota) -> bool:
    """Return whether the user may see a cap's usage. Its keys come from the arguments of steps."""
    return not cap.per_key or has_perm(request, "view_job_payload")


def page_view(model_admin: OverviewAdmin, request: HttpRequest, object_id: str) -> HttpResponse:
    model_admin.require_view_permission(request)
    try:
        cap = caps.get_cap(name := unquote(object_id))
    except InvalidInput:
        raise Http404 from None
    can_change = has_perm(request, "change_queue")
    if not can_view(request, cap) or (request.method == "POST" and not can_change):
        raise PermissionDenied
    period = current = parse_period(cap, "")
    try:
        period = parse_period(cap, request.GET.get("on", ""))
    except InvalidInput as error:
        model_admin.message_user(request, str(error), messages.ERROR)
    found, url = list_usage(name, period), page_url("overview_cap", name)
    listed = next((one for one in found if one.key_hash == request.GET.get("edit")), None)
    form = AmountForm(request.POST if request.method == "POST" else None, name, cap, listed)
    if form.is_valid() and model_admin.apply_change(request, name, form.save):
        return HttpResponseRedirect(url)
    query = request.GET.get("q", "").strip()
    found = [listed] if listed else [one for one in found if query in _format_key(one)]
    found.sort(key=lambda one: one.key != query)  # Key 7 must not be hidden among 17 and 70.
    edit_url = url if can_change and cap.per_key else ""
    rows = [_get_row(cap, one, edit_url, is_current=period == current) for one in found[:MAX_ROWS]]
    return model_admin.render_page(
        request,
        "cap",
        gettext("Cap %(name)s") % {"name": sanitize(name)},
        setting=describe_quota(cap),
        cap=cap,
        period=period,
        query=query,
        rows=rows,
        numbers=(gettext("Cost"), gettext("Tokens"), gettext("Amount")),
        more=len(found[MAX_ROWS:]),
        form=form if can_change and period == current else None,
    )


def _format_key(usage: CapUsage) -> str:
    key = mask_and_truncate(usage.key, max_bytes=MAX_KEY_BYTES)
    return f"{usage.schema}: {key}" if usage.schema else key


def _get_row(cap: Quota, usage: CapUsage, url: str, *, is_current: bool) -> tuple[str, dict[str, str]]:
    label = format_html("<bdi>{}</bdi>", sanitize(_format_key(usage)) or gettext("(no key)"))
    cells = {
        gettext("Cost"): format_dollars(usage.usd_micros),
        gettext("Tokens"): format_number(usage.tokens),
    }
    if is_current:  # Earlier amounts are not stored.
        allowed = cap.for_key(usage.allowed).allowed
        cells[gettext("Amount")] = link(format_units(cap, allowed), url and f"{url}?edit={usage.key_hash}")
        if (usage.usd_micros if cap.unit == "usd" else usage.tokens) >= allowed:
            label = format_html("{} {}", label, tone_badge("wait", gettext("spent")))
    return label, cells
