"""The bridge replaces a missing result backend even if the project has read it already."""

from concurrent.futures import ThreadPoolExecutor

import pytest

celery = pytest.importorskip("celery")

from django_belay.contrib.celery import _compat  # noqa: E402
from django_belay.contrib.celery.bridge import RESULT_BACKEND  # noqa: E402

pytestmark = pytest.mark.merge


def make_app(url, is_thread_safe):
    app = celery.Celery(set_as_current=False, fixups=[], broker="memory://", backend=url)
    app.conf.result_backend_thread_safe = is_thread_safe
    return app


@pytest.mark.parametrize("is_thread_safe", [False, True])
@pytest.mark.parametrize("url", [None, "rpc://"])
def test_backend_that_was_read_earlier_is_replaced(url, is_thread_safe):
    app = make_app(url, is_thread_safe)

    @app.task(backend=app.backend, shared=False)
    def task(): ...

    result = app.AsyncResult("id")
    with ThreadPoolExecutor(1) as thread:
        thread.submit(lambda: app.backend).result()
        _compat.replace_missing_backend(app, RESULT_BACKEND)
        backends = [app.backend, task.backend, result.backend, thread.submit(lambda: app.backend).result()]
    assert [backend.as_uri() for backend in backends] == ["belay://"] * 4


def test_configured_backend_is_kept():
    app = make_app("cache+memory://", True)
    backend = app.backend
    _compat.replace_missing_backend(app, RESULT_BACKEND)
    assert app.backend is backend
