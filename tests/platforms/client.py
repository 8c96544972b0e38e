"""A script that enqueues jobs, signals them and waits for results from several threads, like a web server."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import django

THREADS = 8
ROUNDS = 4


def run_jobs(number: int) -> int:
    """Run several rounds of jobs and return the number of correct results."""
    from django.db import connection, transaction

    from soak.worker.jobs import awaiter, step

    correct = 0
    try:
        for round_ in range(ROUNDS):
            with transaction.atomic():
                first = step.enqueue(n=number, k=2, f=0)
                second = awaiter.enqueue()
            second.signal("go", {"wave": round_})
            correct += first.result(timeout=60) == 2 * number + 3
            correct += second.result(timeout=60) == {"wave": round_, "pre": 1}
    finally:
        connection.close()
    return correct


if __name__ == "__main__":
    django.setup()
    from django_belay.db import postgres

    postgres.REPLAN_AFTER = 3  # A connection that prepares statements then discards its plans several times.
    with ThreadPoolExecutor(THREADS) as pool:
        correct = sum(pool.map(run_jobs, range(THREADS)))
    print(f"{correct} of {2 * THREADS * ROUNDS}")
