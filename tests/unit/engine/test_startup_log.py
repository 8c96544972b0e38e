"""The worker's startup message."""

from __future__ import annotations

from django_belay.engine.options import QueueOptions, WorkerOptions
from django_belay.management.commands.belay_worker import MAX_QUEUES_SHOWN, startup_message


def test_startup_message_lists_limited_number_of_queues() -> None:
    few = WorkerOptions(queues={"mail": QueueOptions(limit=5), "default": QueueOptions(limit=10)})
    assert "Queues: default (concurrency 10), mail (concurrency 5), plus any added" in startup_message(few)
    many = WorkerOptions(queues={f"q{n}": QueueOptions(limit=1) for n in range(MAX_QUEUES_SHOWN + 190)})
    assert startup_message(many).count("(concurrency 1)") == MAX_QUEUES_SHOWN
    assert "and 190 more, plus any added" in startup_message(many)
