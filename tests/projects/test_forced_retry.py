"""A retry that passes over a handler, and goes through the journal's outbox."""

from tests.projects import outbox_helpers

site, vendor = outbox_helpers.site, outbox_helpers.vendor


def test_forced_retry_in_a_transaction(site):
    site.python("""
        from django.utils import timezone
        from django_belay.db import storage_for_client
        from django_belay.records.cleanup import UNDONE
        from django_belay.storage.base import NewStep

        (handle := say.enqueue("done")).cancel()
        storage_for_client().storage.put_step(handle.id, NewStep(name=UNDONE, value=b"null"), now=timezone.now())
        with transaction.atomic():
            forced = handle.retry()
            assert query("SELECT count(*) FROM belay_outbox") >= 1
        assert forced.get().state == "ready"
        assert [step.name for step in client.get_steps(handle.id)] == ["$forced:1"]
    """)
