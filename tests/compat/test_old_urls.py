"""Jobs that saw different URLs finish in one process, each with its own, whichever of them runs first."""

import pytest

from tests.compat.previous import run
from tests.prerequisites import ROOT

SETTINGS = """
    ROOT_URLCONF, FORCE_SCRIPT_NAME, MEDIA_URL = "urls", "/portal", "media/"
    BELAY["ENCRYPTION_KEYS"] = [b"k" * 32]
"""
URLS = """
    from django.urls import path

    urlpatterns = [path("hook/", print, name="hook")]
"""
JOBS = """
    from concurrent.futures import ThreadPoolExecutor

    from django.core.files.storage import default_storage
    from django.urls import reverse
    from django_belay import step
    from django_belay.testing import drain

    def list_urls():
        own = [reverse("hook"), default_storage.url("a.pdf")]
        with ThreadPoolExecutor(1) as pool:
            return " ".join([*own, *map(lambda call: call.result(), [
                pool.submit(reverse, "hook"), pool.submit(default_storage.url, "a.pdf")
            ])])

    @step
    def unregister(label: str) -> None:
        note(f"{label} {list_urls()}")

    @step(undo=unregister)
    def register(label: str, urls: str) -> None:
        note(f"{label} {urls}")

    @step(max_attempts=1)
    def check(label: str) -> None:
        raise ValueError(label)

    @job(max_attempts=1, encrypted=True)
    def subscribe(ctx, label: str):
        try:
            check(label)
        except ValueError as error:  # An earlier release has stored this as plain text.
            label = str(error)
        register(label, list_urls())
        ctx.wait_signal("cancelled", scope="all")
        ctx.fail("The customer has left.")
"""
SEEN = {
    "1.4": "/hook/ /media/a.pdf /hook/ /media/a.pdf",
    "1.5": "/portal/hook/ /portal/media/a.pdf /hook/ /portal/media/a.pdf",
    "new": "/portal/hook/ /portal/media/a.pdf /portal/hook/ /portal/media/a.pdf",
}


@pytest.mark.release
@pytest.mark.parametrize(("storage", "first"), [("journal", "1.4"), ("postgres", "new")])
def test_job_its_threads_and_its_undo_see_the_urls_of_its_first_run(project, get_source, first):
    project.write("urls.py", URLS)
    project.create(JOBS, SETTINGS)
    for label in SEEN:
        start = f"subscribe.using(priority={-1 if label == first else 1}).enqueue({label!r}); drain()"
        run(project, ROOT if label == "new" else get_source(label), start)
    run(project, ROOT, "client.signal('all', 'cancelled'); drain()")
    assert sorted(project.notes()) == sorted(f"{label} {urls}" for label, urls in [*SEEN.items()] * 2)
