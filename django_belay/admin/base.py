"""The base class and permission checks shared by all admin pages."""

from collections.abc import Callable, Sequence
from functools import partial, wraps
from typing import Any, ClassVar, Final

from django import forms
from django.contrib import admin
from django.core.exceptions import PermissionDenied
from django.db import connections
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.urls import URLPattern, path
from django.utils.cache import add_never_cache_headers
from django.utils.text import capfirst
from django.utils.translation import gettext as _

from django_belay import conf, db
from django_belay._api import access, reach
from django_belay.exceptions import Unavailable
from django_belay.models import (
    Approval,
    Cron,
    Failure,
    History,
    Job,
    Overview,
    Queue,
    ReadOnlyModel,
    WorkflowList,
)

from .boundary import pages
from .urls import bind_to_site, page_url

#: The models that have admin pages, in the order of the navigation row.
PAGE_MODELS: Final = (Overview, Failure, Approval, History, Job, WorkflowList, Queue, Cron)


def has_perm(request: HttpRequest, codename: str) -> bool:
    """Return whether the user has a permission of the ``belay`` app, such as ``retry_job``."""
    return access.has_perm(request, f"belay.{codename}")


def _in_trusted_schema(view: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a view so that it rejects a tenant's users, whatever permissions it or a subclass checks.

    The other users reach every tenant's jobs. That ends with the view, so a template must not call the client.
    """

    @wraps(view)
    def wrapper(request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
        access.require_trusted_schema(request)
        with reach.every_schema():
            return view(request, *args, **kwargs)

    return wrapper


class BelayModelAdmin(admin.ModelAdmin):  # type: ignore[type-arg]
    """A ``ModelAdmin`` that never writes through the ORM and never counts a whole table."""

    show_full_result_count = False
    show_facets = admin.ShowFacets.NEVER
    list_per_page = 50

    class Media:
        css: ClassVar[dict[str, Sequence[str]]] = {
            "all": ("django_belay/themes.css", "django_belay/admin.css", "django_belay/actions.css")
        }

    @property
    def urls(self) -> list[URLPattern]:
        patterns = self.get_urls()
        for pattern in patterns:
            if isinstance(pattern, URLPattern):
                view = _in_trusted_schema(self._without_waiting(pattern.callback))
                pattern.callback = bind_to_site(view, self.admin_site.name)
        return patterns

    def _without_waiting(self, view: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a view so that it responds with status 503 if it needs the journal owner and there is none."""

        @wraps(view)
        def wrapper(request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
            try:
                with db.without_waiting_for_owner(), db.without_jit():
                    return view(request, *args, **kwargs)
            except Unavailable as error:
                if conf.get().journal is None:
                    raise
                title = _("The journal is unavailable")
                response = self.render_page(request, "unavailable", title, error=str(error))
            response.status_code = 503
            add_never_cache_headers(response)
            for connection in connections.all(initialized_only=True):
                if connection.settings_dict["ATOMIC_REQUESTS"] and connection.in_atomic_block:
                    connection.set_rollback(True)  # As the exception would have done.
            return response

        return wrapper

    # The site's index and its autocomplete view aren't among this class's URLs, but they call the next two methods.

    def has_module_permission(self, request: HttpRequest) -> bool:
        return access.find_untrusted_schema(request) is None and super().has_module_permission(request)

    def has_view_permission(self, request: HttpRequest, obj: ReadOnlyModel | None = None) -> bool:
        return access.find_untrusted_schema(request) is None and super().has_view_permission(request, obj)

    def has_add_permission(self, request: HttpRequest) -> bool:
        return False

    def has_change_permission(self, request: HttpRequest, obj: ReadOnlyModel | None = None) -> bool:
        return False

    def has_delete_permission(self, request: HttpRequest, obj: ReadOnlyModel | None = None) -> bool:
        return False

    def require_view_permission(self, request: HttpRequest) -> None:
        if not self.has_view_permission(request):
            raise PermissionDenied

    def get_actions(self, request: HttpRequest, action_location: Any = None) -> dict[str, Any]:
        """Return the available actions, excluding Django's ``delete_selected``."""
        kwargs = {} if action_location is None else {"action_location": action_location}  # Django 6.1+
        actions: dict[str, Any] = super().get_actions(request, **kwargs)
        return {name: action for name, action in actions.items() if name != "delete_selected"}

    def get_navigation(self, request: HttpRequest) -> list[tuple[str, str, Callable[[], int | None]]]:
        """Return the label, URL and counting function of each page on this site that the user may view.

        The template calls the functions. By then, an error can't break the view's transaction.
        """
        site = self.admin_site
        return [
            (
                capfirst(str(model._meta.verbose_name_plural)),
                page_url(f"{model._meta.model_name}_changelist"),
                partial(pages.tabs.get_tab_count, model),
            )
            for model in PAGE_MODELS
            if site.is_registered(model) and site.get_model_admin(model).has_view_permission(request)
        ]

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        context = {
            "navigation": self.get_navigation(request),
            "absent_owner": db.describe_absent_owner,
            "is_object_page": False,
        }
        return super().changelist_view(request, context | (extra_context or {}))

    def get_page_context(self, request: HttpRequest, title: str, **context: Any) -> dict[str, Any]:
        """Return ``context`` plus the variables that the admin's base templates need, without any scripts."""
        return {
            **self.admin_site.each_context(request),
            "title": title,
            "original": title,
            "opts": self.opts,
            "has_view_permission": True,
            "media": forms.Media(css={**self.Media.css}),
            "navigation": self.get_navigation(request),
            "absent_owner": db.describe_absent_owner,
            # Selects the breadcrumbs and styles of a change form instead of those of a changelist.
            "is_object_page": not self.opts.proxy,
            # Required by admin/change_list.html.
            "cl": {"opts": self.opts},
            "actions_on_top": True,
            **context,
        }

    def render_page(self, request: HttpRequest, name: str, /, title: str, **context: Any) -> HttpResponse:
        """Render the template ``django_belay/admin/<name>.html`` as a full page."""
        context = self.get_page_context(request, title, **context)
        return TemplateResponse(request, f"django_belay/admin/{name}.html", context)


class PageAdmin(BelayModelAdmin):
    """A single page, which a proxy of ``Job`` adds to the admin index. It requires ``belay.view_job``."""

    def has_view_permission(self, request: HttpRequest, obj: ReadOnlyModel | None = None) -> bool:
        return has_perm(request, "view_job")

    def has_module_permission(self, request: HttpRequest) -> bool:
        return self.has_view_permission(request)

    def get_urls(self) -> list[URLPattern]:
        view = self.admin_site.admin_view(self.page_view)
        return [path("", view, name=f"belay_{self.opts.model_name}_changelist")]

    def page_view(self, request: HttpRequest) -> HttpResponse:
        raise NotImplementedError
