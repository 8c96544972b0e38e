"""The site's WSGI application."""

from importlib import import_module

from django.conf import settings
from django.core.wsgi import get_wsgi_application

application = get_wsgi_application()
# Otherwise, each new process would import this during a request.
import_module(settings.ROOT_URLCONF)
