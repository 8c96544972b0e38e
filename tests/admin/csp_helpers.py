"""A Content Security Policy that allows only the scripts and styles that have the request's nonce."""

from copy import deepcopy

import pytest


@pytest.fixture
def nonces(settings):
    csp = pytest.importorskip("django.utils.csp")
    pytest.importorskip("django", minversion="6.1")  # Its own admin has nonces only since then.
    templates = deepcopy(settings.TEMPLATES)
    templates[0]["OPTIONS"]["context_processors"].append("django.template.context_processors.csp")
    settings.TEMPLATES = templates
    settings.MIDDLEWARE = [*settings.MIDDLEWARE, "django.middleware.csp.ContentSecurityPolicyMiddleware"]
    settings.SECURE_CSP = {
        "script-src": [csp.CSP.NONCE, csp.CSP.STRICT_DYNAMIC],
        "style-src": [csp.CSP.NONCE],
    }
