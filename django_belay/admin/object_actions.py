"""Actions that apply to a single queue, schedule or rate limit."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from django import forms
from django.contrib import messages
from django.contrib.admin.utils import unquote
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.translation import gettext

from django_belay.exceptions import BelayError
from django_belay.inspection.waiting import wait_for_index

from .actions.definitions import Text
from .base import has_perm
from .history import log_changes
from .payload import sanitize
from .urls import page_url

if TYPE_CHECKING:
    from django_belay.admin.named_objects import ObjectActionAdmin


@dataclass(frozen=True, slots=True)
class Result:
    """What an action or a form did.

    Attributes:
        message: The message for the user.
        describe: Returns the entry for the admin log. It is ``None`` if nothing changed.
    """

    message: Text
    describe: Callable[[], str] | None = None

    @classmethod
    def logged(cls, message: Text, entry: Text) -> Result:
        """Return the result of a change whose log entry is a lazily translated text."""
        return cls(message, lambda: str(entry))


@dataclass(frozen=True, slots=True, kw_only=True)
class ObjectAction:
    """An admin action on a single queue, schedule or rate limit.

    Attributes:
        name: The identifier used in the URL.
        label: The button label.
        permission: The codename of the required permission.
        title: The confirmation page's title and submit label. ``%(name)s`` is the object's name.
        description: The explanation on the confirmation page.
        perform: Called with the object's name and the cleaned form data.
        form: The form on the confirmation page.
        redirect_to_list: Whether to return to the list, because the object may no longer exist.
    """

    name: str
    label: Text
    permission: str
    title: Text
    description: Text
    perform: Callable[[str, dict[str, Any]], Result]
    form: type[forms.Form] = forms.Form
    redirect_to_list: bool = False


class SnapshotForm(forms.Form):
    """A form that posts a digest of the values that it first showed. Saving it replaces all of them."""

    snapshot = forms.CharField(widget=forms.HiddenInput, required=False)

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        values = json.dumps(self.initial, sort_keys=True, default=str)
        self.fields["snapshot"].initial = hashlib.sha256(values.encode()).hexdigest()[:16]

    @property
    def is_stale(self) -> bool:
        """Whether the object has changed since the form was opened."""
        return self.data.get("snapshot") not in (None, self.fields["snapshot"].initial)


def reject_stale(model_admin: ObjectActionAdmin, request: HttpRequest, name: str) -> HttpResponse:
    text = gettext(
        "Nothing was saved, because these values were changed after you opened the page. The form now shows the "
        "current ones. Make your change again."
    )
    model_admin.message_user(request, text, messages.ERROR)
    return HttpResponseRedirect(model_admin.change_url(name))


def describe_values(form: forms.Form, before: Mapping[str, Any], after: Mapping[str, Any]) -> str:
    """Return a sentence for each of the form's fields whose value differs. The values must not be payloads."""
    sentences = []
    for name, field in form.fields.items():
        old, new = _format_value(field, before.get(name)), _format_value(field, after.get(name))
        if old == new:
            continue
        if not old:
            text = gettext("%(field)s set to %(new)s.")
        elif not new:
            text = gettext("%(field)s cleared (was %(old)s).")
        else:
            text = gettext("%(field)s changed from %(old)s to %(new)s.")
        sentences.append(text % {"field": field.label, "old": old, "new": new})
    return " ".join(sentences)


def _format_value(field: forms.Field, value: Any) -> str:
    if isinstance(field, forms.BooleanField):
        return gettext("yes") if value else ""
    return "" if value is None else sanitize(str(value))


def action_view(
    model_admin: ObjectActionAdmin, request: HttpRequest, object_id: str, deed: str
) -> HttpResponse:
    """Display the confirmation page for the action named in the URL, or run it once confirmed."""
    action = next((item for item in model_admin.object_actions if item.name == deed), None)
    if action is None:
        raise Http404
    if not (has_perm(request, action.permission) and model_admin.has_view_permission(request)):
        raise PermissionDenied
    name = unquote(object_id)
    if request.method != "POST":
        return HttpResponseRedirect(model_admin.change_url(name))
    is_confirmed = "sure" in request.POST
    form = action.form(request.POST if is_confirmed else None)
    if not is_confirmed or not form.is_valid():
        title, back = action.title % {"name": sanitize(name)}, model_admin.change_url(name)
        return model_admin.render_page(request, "confirm_one", title, action=action, form=form, back=back)
    is_done = model_admin.apply_change(request, name, lambda: action.perform(name, form.cleaned_data))
    if is_done and action.redirect_to_list:
        return HttpResponseRedirect(page_url(f"{model_admin.opts.model_name}_changelist"))
    return HttpResponseRedirect(model_admin.change_url(name))


def apply_change(
    model_admin: ObjectActionAdmin, request: HttpRequest, name: str, work: Callable[[], Result]
) -> bool:
    """Call ``work``, log what it changed and show its message or error. Return whether it raised no error."""
    try:
        result = work()
    except BelayError as error:
        model_admin.message_user(request, str(error), messages.ERROR)
        return False
    if result.describe is None:
        model_admin.message_user(request, str(result.message), messages.WARNING)
        return True
    log_changes(request, [model_admin.get_logged_object(name)], result.describe)
    with suppress(BelayError):  # The change succeeded even if the index is behind.
        wait_for_index()
    model_admin.message_user(request, str(result.message))
    return True
