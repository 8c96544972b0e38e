"""What is done to one queue or schedule: a question, its answer, an entry in the history."""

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
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import URLPattern, path
from django.utils.decorators import method_decorator
from django.utils.safestring import SafeString
from django.utils.text import capfirst

from django_belay.exceptions import BelayError
from django_belay.inspection.waiting import wait_for_index

from .actions.definitions import Text
from .base import DeskAdmin, may
from .history import log
from .payload import legible
from .urls import link, page_url


@dataclass(frozen=True, slots=True, kw_only=True)
class Deed:
    """Something that is done to what has a name.

    Attributes:
        name: In its address.
        label: On its button.
        permission: Who may, as a codename of the app ``belay``.
        title: What the page before it and its button say; ``%(name)s`` is what it is done to.
        says: What will happen.
        do: Does it with what the form asked for, and says what came of it.
        logged: What the history says.
        form: Asks for what it needs.
        is_end: Whether there may be no page of it any more.
    """

    name: str
    label: Text
    permission: str
    title: Text
    says: Text
    do: Callable[[str, dict[str, Any]], str | SafeString]
    logged: Text
    form: type[forms.Form] = forms.Form
    is_end: bool = False


class NamedAdmin(DeskAdmin):
    """Pages of what has a name, be it a row or an entry of the settings."""

    deeds: ClassVar[Sequence[Deed]] = ()
    caption: ClassVar[Text]

    # -- what there is, as its kind has it -------------------------------------------------

    def listed(self) -> Iterable[tuple[str, dict[str, str]]]:
        """All names, each with its facts by their labels."""
        raise NotImplementedError

    def find(self, name: str) -> Any:
        """What has this name.

        Raises:
            BelayError: Nothing has.
        """
        raise NotImplementedError

    def edit(self, request: HttpRequest, found: Any, extra: dict[str, Any]) -> HttpResponse:
        """Its page; who posts to it may change it."""
        raise NotImplementedError

    # -- the pages ---------------------------------------------------------------------------

    def may_change(self, request: HttpRequest) -> bool:
        """Whether the user may; Django's own permission is for rows that a page writes itself."""
        return may(request, f"change_{self.opts.model_name}")

    def changelist_view(self, request: HttpRequest, extra_context: Any = None) -> HttpResponse:
        """All of them, those of the settings, too."""
        if not self.has_view_permission(request):
            raise PermissionDenied
        context = self.framed(
            request,
            capfirst(str(self.opts.verbose_name_plural)),
            caption=self.caption,
            heading=capfirst(self.opts.verbose_name),
            rows=[(link(name, self.page_of(name)), facts) for name, facts in self.listed()],
            may_add=self.has_add_permission(request),
            **(extra_context or {}),
        )
        return TemplateResponse(request, "django_belay/admin/named_list.html", context)

    @method_decorator(transaction.non_atomic_requests)
    def change_view(
        self, request: HttpRequest, object_id: str, form_url: str = "", extra_context: Any = None
    ) -> HttpResponse:
        """How one is set, and changing it."""
        if not self.has_view_permission(request):
            raise PermissionDenied
        if request.method == "POST" and not self.may_change(request):
            raise PermissionDenied
        try:
            found = self.find(unquote(object_id))
        except BelayError:
            gone: HttpResponse = self._get_obj_does_not_exist_redirect(request, self.opts, object_id)  # type: ignore[attr-defined]
            return gone
        return self.edit(request, found, extra_context or {})

    def get_urls(self) -> list[URLPattern]:
        do = self.admin_site.admin_view(self.do)
        name = f"belay_{self.opts.model_name}_do"
        return [path("<path:object_id>/do/<str:deed>/", do, name=name), *super().get_urls()]

    def get_object(self, request: HttpRequest, object_id: str, from_field: str | None = None) -> Any:
        """What its name says, also where it has no row; for its history."""
        return None if "\0" in object_id else self.model(pk=object_id)

    @method_decorator(transaction.non_atomic_requests)
    def do(self, request: HttpRequest, object_id: str, deed: str) -> HttpResponse:
        """Ask, and do it once that is confirmed."""
        found = next((one for one in self.deeds if one.name == deed), None)
        if found is None:
            raise Http404
        if not (may(request, found.permission) and self.has_view_permission(request)):
            raise PermissionDenied
        name = unquote(object_id)
        if request.method != "POST":
            return HttpResponseRedirect(self.page_of(name))
        is_sure = "sure" in request.POST
        form = found.form(request.POST if is_sure else None)
        if not is_sure or not form.is_valid():
            return self._ask(request, found, name, form)
        is_done = self.change(
            request, name, lambda: found.do(name, form.cleaned_data), logged=lambda: str(found.logged)
        )
        is_gone = is_done and found.is_end
        return HttpResponseRedirect(self.list_url if is_gone else self.page_of(name))

    def change(
        self, request: HttpRequest, name: str, work: Callable[[], str], *, logged: Callable[[], str]
    ) -> bool:
        """Do it, note it in the history, and say what came of it; whether it was done."""
        try:
            said = work()
        except BelayError as error:
            self.message_user(request, str(error), messages.ERROR)
            return False
        log(request, [self.model(pk=name)], logged)
        with suppress(BelayError):  # it is done, whatever the page shows
            wait_for_index()
        self.message_user(request, said)
        return True

    @property
    def list_url(self) -> str:
        """Where all of them are."""
        return page_url(f"{self.opts.model_name}_changelist")

    def page_of(self, name: str) -> str:
        """Where its page is."""
        return page_url(f"{self.opts.model_name}_change", name)

    def offers(self, request: HttpRequest, name: str, deeds: Sequence[str]) -> list[tuple[Text, str]]:
        """Labels and addresses of those that the user may do."""
        return [
            (deed.label, page_url(f"{self.opts.model_name}_do", name, deed.name))
            for deed in self.deeds
            if deed.name in deeds and may(request, deed.permission)
        ]

    def _ask(self, request: HttpRequest, deed: Deed, name: str, form: forms.Form) -> HttpResponse:
        title = deed.title % {"name": legible(name)}
        context = self.framed(request, title, deed=deed, form=form, back=self.page_of(name))
        return TemplateResponse(request, "django_belay/admin/confirm_one.html", context)
