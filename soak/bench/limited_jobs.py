"""The job of ``soak.bench.step_limit``. Only workers that have its rate limit may import this."""

from __future__ import annotations

import os
import time
from pathlib import Path

from django_belay import job, step


def log(event: str, number: int) -> None:
    with Path(os.environ["BELAY_BENCH_LOG_FILE"]).open("ab", buffering=0) as file:
        file.write(f"{event} {number} {time.time()}\n".encode())


@step(rate="bench")
def call(number: int) -> None:
    log("call", number)


@job(queue="bench")
def limited(tenant: int, number: int) -> None:
    log("run", number)
    call(number)
