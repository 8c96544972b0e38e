"""Client calls do not depend on how the server reads strings and writes bytes."""

import pytest
from django.db import connection

from django_belay import job
from django_belay.models import Job
from django_belay.testing import drain

pytestmark = [pytest.mark.django_db, pytest.mark.postgres, pytest.mark.usefixtures("restore_registry")]

TEXT = "a\\b\\\\n'\"é%_"


@pytest.mark.parametrize("binding", ["server", "client"])
def test_values_are_intact_without_standard_conforming_strings(binding: str, settings) -> None:
    @job(kind="settings.copies")
    def copies(ctx, text: str) -> list[str]:
        ctx.emit(text)
        return [ctx.step(TEXT, str, text), ctx.step("second", str, text), ctx.wait_signal(TEXT)]

    settings.DEBUG = binding == "client"  # Django then logs queries, so they are not prepared.
    with connection.cursor() as cursor:
        cursor.execute("SET LOCAL standard_conforming_strings = off; SET LOCAL bytea_output = escape")
    original = copies.enqueue(text=TEXT)
    original.signal(TEXT, TEXT)
    drain()
    fork = original.fork("second")
    fork.signal(TEXT, TEXT)
    drain()
    assert original.result(timeout=0) == fork.result(timeout=0) == [TEXT] * 3
    assert [event.payload for event in original.events()] == [TEXT]
    assert Job.objects.filter(input__text__icontains=TEXT).count() == 2
