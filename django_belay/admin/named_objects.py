"""The ``ModelAdmin`` classes for queues and schedules. Their methods call the modules that build the pages."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, ClassVar

from django.contrib.admin.utils import unquote
from django.core.exceptions import PermissionDenied
from django.db import transaction
from django.db.models import Model
from django.http import HttpRequest, HttpResponse
from django.urls import URLPattern, path
from django.utils.decorators import method_decorator
from django.utils.functional import classproperty
from django.utils.text import capfirst
from django.utils.translation import gettext_lazy as _

from django_belay._compat.django import redirect_for_missing_object
from django_belay.admin.base import BelayModelAdmin, has_perm
from django_belay.admin.boundary import pages
from django_belay.admin.urls import link, page_url
from django_belay.exceptions import BelayError, Unavailable


class ObjectActionAdmin(BelayModelAdmin):
    """Base admin for pages that offer actions on named objects."""

    #: A sequence of ``ObjectAction``, or a ``classproperty`` that imports one.
    object_actions: ClassVar[Any] = ()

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
        return pages.object_actions.action_view(self, request, object_id, deed)

    def apply_change(
        self, request: HttpRequest, name: str, work: Callable[[], pages.object_actions.Result]
    ) -> bool:
        return pages.object_actions.apply_change(self, request, name, work)

    def change_url(self, name: str) -> str:
        return page_url(f"{self.opts.model_name}_change", name)

    def get_action_buttons(
        self, request: HttpRequest, name: str, action_names: Sequence[str]
    ) -> list[tuple[pages.definitions.Text, str]]:
        """Return the label and URL of each named action that the user has permission to run."""
        return [
            (action.label, page_url(f"{self.opts.model_name}_do", name, action.name))
            for action in self.object_actions
            if action.name in action_names and has_perm(request, action.permission)
        ]


class NamedObjectAdmin(ObjectActionAdmin):
    """Base admin for objects that are identified by name and defined in settings or at runtime."""

    caption: ClassVar[pages.definitions.Text]

    def get_list_context(self, request: HttpRequest) -> dict[str, Any]:
        """Return the list's context. Its ``rows`` are each object's name and its cells, keyed by column heading."""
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
        context = self.get_list_context(request)
        context["rows"] = [(link(name, self.change_url(name)), cells) for name, cells in context["rows"]]
        return self.render_page(
            request,
            "named_list",
            capfirst(str(self.opts.verbose_name_plural)),
            is_object_page=False,
            caption=self.caption,
            heading=capfirst(self.opts.verbose_name),
            may_add=self.has_add_permission(request),
            **{**context, **(extra_context or {})},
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


class QueueAdmin(NamedObjectAdmin):
    """Admin for queues, whether defined in settings or at runtime."""

    caption = _("Queues defined in settings or at runtime")

    object_actions = classproperty(lambda cls: pages.queue.ACTIONS)

    def get_list_context(self, request: HttpRequest) -> dict[str, Any]:
        return {"rows": pages.queue.get_list_rows()}

    def find(self, name: str) -> pages.QueueInfo:
        return pages.queue.find(name)

    def edit(self, request: HttpRequest, obj: pages.QueueInfo, extra: dict[str, Any]) -> HttpResponse:
        return pages.queue.edit(self, request, obj, extra)


class CronAdmin(NamedObjectAdmin):
    """Admin for schedules, whether defined in settings or at runtime."""

    caption = _("Schedules defined in settings or at runtime")

    object_actions = classproperty(lambda cls: pages.cron.ACTIONS)

    def has_add_permission(self, request: HttpRequest) -> bool:
        return self.can_change(request)

    def get_list_context(self, request: HttpRequest) -> dict[str, Any]:
        return pages.cron.get_list_context(request, self.list_per_page)

    def find(self, name: str) -> pages.Schedule:
        return pages.cron.find(name)

    @method_decorator(transaction.non_atomic_requests)
    def add_view(self, request: HttpRequest, form_url: str = "", extra_context: Any = None) -> HttpResponse:
        if not self.has_add_permission(request):
            raise PermissionDenied
        return self.edit(request, None, extra_context or {})

    def edit(self, request: HttpRequest, obj: pages.Schedule | None, extra: dict[str, Any]) -> HttpResponse:
        return pages.cron.edit(self, request, obj, extra)
