"""What a worker says when it starts."""

from __future__ import annotations

from django_belay.engine.options import QueueOptions, WorkerOptions
from django_belay.management.commands.belay_worker import MAX_QUEUES_SHOWN, startup_message


def test_a_worker_names_its_queues_and_of_many_the_first() -> None:
    few = WorkerOptions(queues={"mail": QueueOptions(limit=5), "default": QueueOptions(limit=10)})
    assert "serves default (10 at a time), mail (5 at a time) and queues that" in startup_message(few)
    many = WorkerOptions(queues={f"q{n}": QueueOptions(limit=1) for n in range(MAX_QUEUES_SHOWN + 190)})
    assert startup_message(many).count(" at a time)") == MAX_QUEUES_SHOWN
    assert "190 more and queues that" in startup_message(many)
