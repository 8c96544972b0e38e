"""The base admin for queues and schedules, and actions that apply to a single one of them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, ClassVar

from django import forms
from django.contrib import messages
from django.contrib.admin.utils import unquote
from django.core.exceptions import PermissionDenied
from django.db import transaction
from django.db.models import Model
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.urls import URLPattern, path
from django.utils.decorators import method_decorator
from django.utils.safestring import SafeString
from django.utils.text import capfirst

from django_belay._compat.django import redirect_for_missing_object
from django_belay.exceptions import BelayError, Unavailable
from django_belay.inspection.waiting import wait_for_index

from .actions.definitions import Text
from .base import BelayModelAdmin, has_perm
from .history import log_changes
from .payload import sanitize
from .urls import link, page_url


@dataclass(frozen=True, slots=True, kw_only=True)
class ObjectAction:
    """An admin action on a single queue, schedule or rate limit.

    Attributes:
        name: The identifier used in the URL.
        label: The button label.
        permission: The codename of the required permission.
        title: The confirmation page's title and submit label. ``%(name)s`` is the object's name.
        description: The explanation on the confirmation page.
        perform: Called with the object's name and the cleaned form data. Returns a success message.
        log_message: The message for the admin log.
        form: The form on the confirmation page.
        redirect_to_list: Whether to return to the list, because the object may no longer exist.
    """

    name: str
    label: Text
    permission: str
    title: Text
    description: Text
    perform: Callable[[str, dict[str, Any]], str | SafeString]
    log_message: Text
    form: type[forms.Form] = forms.Form
    redirect_to_list: bool = False


def call_with_name(change: Callable[[str], object], message: Text) -> Callable[[str, dict[str, Any]], str]:
    """Return the ``perform`` function of an action that has no form and always the same success message."""

    def perform(name: str, data: dict[str, Any]) -> str:
        change(name)
        return str(message)

    return perform


class ObjectActionAdmin(BelayModelAdmin):
    """Base admin for pages that offer actions on named objects."""

    object_actions: ClassVar[Sequence[ObjectAction]] = ()

    def get_action_url(self) -> URLPattern:
        view = self.admin_site.admin_view(self.action_view)
        # The name of the action parameter is public, because reverse() accepts it.
        return path("<path:object_id>/do/<str:deed>/", view, name=f"belay_{self.opts.model_name}_do")

    def get_logged_object(self, name: str) -> Model:
        """Return the unsaved instance that stands for an object in the admin log."""
        instance: Model = self.model(pk=name)
        return instance

    @method_decorator(transaction.non_atomic_requests)
    def action_view(self, request: HttpRequest, object_id: str, deed: str) -> HttpResponse:
        """Display the confirmation page for the action named in the URL, or run it once confirmed."""
        action = next((item for item in self.object_actions if item.name == deed), None)
        if action is None:
            raise Http404
        if not (has_perm(request, action.permission) and self.has_view_permission(request)):
            raise PermissionDenied
        name = unquote(object_id)
        if request.method != "POST":
            return HttpResponseRedirect(self.change_url(name))
        is_confirmed = "sure" in request.POST
        form = action.form(request.POST if is_confirmed else None)
        if not is_confirmed or not form.is_valid():
            title, back = action.title % {"name": sanitize(name)}, self.change_url(name)
            return self.render_page(request, "confirm_one", title, action=action, form=form, back=back)
        is_done = self.apply_change(
            request,
            name,
            lambda: action.perform(name, form.cleaned_data),
            log_message=lambda: str(action.log_message),
        )
        if is_done and action.redirect_to_list:
            return HttpResponseRedirect(page_url(f"{self.opts.model_name}_changelist"))
        return HttpResponseRedirect(self.change_url(name))

    def apply_change(
        self, request: HttpRequest, name: str, work: Callable[[], str], *, log_message: Callable[[], str]
    ) -> bool:
        """Call ``work``, log the change and show its message or error. Return whether it succeeded."""
        try:
            message = work()
        except BelayError as error:
            self.message_user(request, str(error), messages.ERROR)
            return False
        log_changes(request, [self.get_logged_object(name)], log_message)
        with suppress(BelayError):  # The change succeeded even if the index is behind.
            wait_for_index()
        self.message_user(request, message)
        return True

    def change_url(self, name: str) -> str:
        return page_url(f"{self.opts.model_name}_change", name)

    def get_action_buttons(
        self, request: HttpRequest, name: str, action_names: Sequence[str]
    ) -> list[tuple[Text, str]]:
        """Return the label and URL of each named action that the user has permission to run."""
        return [
            (action.label, page_url(f"{self.opts.model_name}_do", name, action.name))
            for action in self.object_actions
            if action.name in action_names and has_perm(request, action.permission)
        ]


class NamedObjectAdmin(ObjectActionAdmin):
    """Base admin for objects that are identified by name and defined in settings or at runtime."""

    caption: ClassVar[Text]

    def get_list_rows(self) -> Iterable[tuple[str, dict[str, str]]]:
        """Return each object's name and its table cells, keyed by column heading."""
        raise NotImplementedError

    def find(self, name: str) -> Any:
        """Return the object with this name, or raise ``BelayError`` if there is none."""
        raise NotImplementedError

    def edit(self, request: HttpRequest, obj: Any, extra: dict[str, Any]) -> HttpResponse:
        """Display or process the change form. The caller has already checked permissions."""
        raise NotImplementedError

    def can_change(self, request: HttpRequest) -> bool:
        """Check the change permission. ``has_change_permission()`` is always false, to block ORM writes."""
        return has_perm(request, f"change_{self.opts.model_name}")

    def changelist_view(self, request: HttpRequest, extra_context: Any = None) -> HttpResponse:
        """List all objects, including those defined only in settings."""
        self.require_view_permission(request)
        return self.render_page(
            request,
            "named_list",
            capfirst(str(self.opts.verbose_name_plural)),
            is_object_page=False,
            caption=self.caption,
            heading=capfirst(self.opts.verbose_name),
            rows=[(link(name, self.change_url(name)), cells) for name, cells in self.get_list_rows()],
            may_add=self.has_add_permission(request),
            **(extra_context or {}),
        )

    @method_decorator(transaction.non_atomic_requests)
    def change_view(
        self, request: HttpRequest, object_id: str, form_url: str = "", extra_context: Any = None
    ) -> HttpResponse:
        self.require_view_permission(request)
        if request.method == "POST" and not self.can_change(request):
            raise PermissionDenied
        try:
            obj = self.find(unquote(object_id))
        except Unavailable:
            raise
        except BelayError:
            return redirect_for_missing_object(self, request, object_id)
        return self.edit(request, obj, extra_context or {})

    def get_urls(self) -> list[URLPattern]:
        return [self.get_action_url(), *super().get_urls()]

    def get_object(self, request: HttpRequest, object_id: str, from_field: str | None = None) -> Any:
        """Return an unsaved instance, so that the history view also works for objects without a row."""
        return None if "\0" in object_id else self.model(pk=object_id)
