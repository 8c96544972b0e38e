"""The runner decodes and decrypts a job's input before calling the job."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import UUID

import pytest

from django_belay import conf
from django_belay.client import JobHandle
from django_belay.engine.execution.runner import Runner
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.exceptions import JobFailed
from django_belay.registry import registry
from django_belay.testing import override_belay
from tests.app import jobs
from tests.integration.manual_worker import claim, storage

pytestmark = pytest.mark.django_db


def run_next_job() -> None:
    """Run the next job of the default queue."""
    options = conf.worker_options()
    runner = Runner(Services(storage=storage(), clock=conf.clock(), registry=registry, options=options))
    now = datetime.now(UTC)
    (job,) = claim(take=1, now=now)
    run = runner.prepare(job, claimed_at=now)
    assert isinstance(run, Run)
    ack = runner.execute(run)
    assert ack is not None
    storage().ack(ack, now=datetime.now(UTC))


def test_arguments_are_decoded_to_annotated_types() -> None:
    job = jobs.typed.enqueue(
        at=datetime(2026, 5, 1, tzinfo=UTC), amount=Decimal("1.5"), reference=UUID(int=1), every=timedelta(1)
    )
    run_next_job()
    assert job.result(timeout=0) == ["datetime", "Decimal", "UUID", "timedelta"]


def test_job_without_context() -> None:
    job = jobs.plain.enqueue(number=4)
    run_next_job()
    assert job.result(timeout=0) == 5


def test_stored_input_stays_encrypted_after_run() -> None:
    job = jobs.secret.enqueue("hunter2")
    run_next_job()
    assert job.result(timeout=0) == 7
    assert list(job.refresh().job.input) == ["$enc"]


def test_decryption_error_does_not_reveal_input() -> None:
    job: JobHandle = jobs.secret.using(max_attempts=1).enqueue("hunter2")
    with override_belay(ENCRYPTION_KEYS=[b"another key of tests, 32 bytes.."]):
        run_next_job()
    with pytest.raises(JobFailed, match="cannot be decrypted") as caught:
        job.result(timeout=0)
    assert "hunter2" not in str(caught.value.errors)
