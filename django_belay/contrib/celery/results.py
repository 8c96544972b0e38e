"""A Celery result backend that keeps results in the job storage.

A successful result is the result of the task's job, so it costs no extra write and is pruned with the job.
Every other state is stored as a job signal, because it can change or can belong to a task that has no job.
"""

import json
import time
from base64 import b64decode, b64encode
from collections.abc import Callable
from typing import Any

from celery import states
from celery.backends.base import BaseBackend
from celery.exceptions import TaskRevokedError, TimeoutError, WorkerLostError
from celery.result import result_from_tuple
from celery.utils.saferepr import saferepr
from kombu.exceptions import EncodeError

from django_belay import conf
from django_belay._api import reach, results
from django_belay.contract import envelope
from django_belay.contract.job import JSON, Job
from django_belay.contrib.celery import _compat, unique_key
from django_belay.contrib.celery.current import (
    call_with_usable_connection,
    current_task_run,
    find_job,
    is_from_another_tenant,
    with_storage,
)
from django_belay.engine.run import expect_result
from django_belay.exceptions import BelayError, PayloadErased
from django_belay.records.reserved import SCHEMA_KEY
from django_belay.records.tenancy import get_schema

STATE, GROUP = "state", "group"
MAX_REPR_LENGTH = 1024


class ResultBackend(BaseBackend):  # type: ignore[misc]
    """Stores task states, results and groups. Chords use Celery's ``chord_unlock`` task."""

    supports_autoexpire = True

    def as_uri(self, include_password: bool = False) -> str:
        return "belay://"

    def _store_result(
        self, task_id: str, result: Any, state: str, traceback: Any = None, request: Any = None, **_: Any
    ) -> None:
        is_eager = getattr(request, "is_eager", False) and not self.app.conf.task_store_eager_result
        if task_id is None or (is_eager and self._is_optional(request)):
            return
        meta = {**_compat.build_result_meta(self, result, state, traceback, request), "task_id": str(task_id)}
        try:
            data = self.encode(meta)
            if len(data) > envelope.MAX_RESULT_BYTES:
                raise EncodeError(f"The result exceeds the limit of {envelope.MAX_RESULT_BYTES:,} bytes.")
        except EncodeError:
            if not self._is_optional(request):
                raise
            data = self.encode({**meta, "result": saferepr(result, MAX_REPR_LENGTH)})
        run = current_task_run.get()
        if run is None or run.task_id != str(task_id):
            self._write(task_id, STATE, data)
        elif not run.is_findable:
            self._write(task_id, STATE, data, overrides_job=True)
        else:
            if state in self.READY_STATES:
                run.result = self._to_job_result(data) if state == states.SUCCESS else None
            # A chord may still need the result after the job has been pruned.
            if not run.result or getattr(request, "chord", None):
                self._write(task_id, STATE, data)

    def _is_optional(self, request: Any) -> bool:
        """Without a configured backend, Celery discards results, so storing them must not cause errors."""
        return not self.app.conf.result_backend and not getattr(request, "chord", None)

    def _to_job_result(self, data: str | bytes) -> JSON:
        """Return a result as JSON data, or ``None`` if a job's result cannot hold it."""
        if self.serializer != "json":
            return None
        value = json.loads(data)
        try:
            envelope.encode(value, limit=envelope.MAX_STEP_BYTES)
        except BelayError:
            return None
        return value

    def _get_task_meta_for(self, task_id: str) -> dict[str, Any]:
        run = current_task_run.get()
        if run is not None and run.task_id == str(task_id) and run.result:
            return dict(self.decode_result(json.dumps(run.result)))
        if run is not None and run.task_id != str(task_id):
            expect_result()  # The task may be polling ready().
        job = with_storage(lambda storage: find_job(storage, str(task_id)))
        stored = self._read(task_id, STATE)
        if _is_hidden(str(task_id), job, stored):
            job, stored = None, {}
        if not stored.get("overrides_job") and job is not None and _has_result(job):
            return dict(self.decode_result(job.result))
        meta = self.decode_result(_data(stored)) if stored.get("data") else {"status": states.PENDING}
        if meta["status"] == states.REVOKED and job is not None and is_from_another_tenant(stored, job):
            meta = {"status": states.PENDING}
        if not stored.get("overrides_job") and job is not None and meta["status"] not in self.READY_STATES:
            meta = _describe_stopped_job(job) or meta
        return {"result": None, **meta}

    def _forget(self, task_id: str) -> None:
        self._write(task_id, STATE, "", overrides_job=True)

    def erase_failure(self, task_id: str) -> None:
        """Remove the text of a failure that is stored for a task without a job. Its state stays."""
        stored = self._read(task_id, STATE)
        state = self.decode(_data(stored))["status"] if stored.get("data") else None
        if state in states.PROPAGATE_STATES and not with_storage(lambda storage: find_job(storage, task_id)):
            self.store_result(task_id, PayloadErased("The error of an earlier task was erased."), state)

    def _save_group(self, group_id: str, result: Any) -> Any:
        self._write(group_id, GROUP, self.encode({"result": result.as_tuple()}))
        return result

    def _restore_group(self, group_id: str) -> dict[str, Any] | None:
        if not (stored := self._read(group_id, GROUP)) or _is_hidden(group_id, None, stored):
            return None
        return {"result": result_from_tuple(self.decode(_data(stored))["result"], self.app)}

    def _delete_group(self, group_id: str) -> None:
        if self._may_change(group_id, GROUP):
            with_storage(lambda storage: storage.clear_signal(unique_key(group_id), GROUP))

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        """Store the result of a task that ignores results, because the chord waits for it."""
        may_be_ignored = request.ignore_result or state != states.SUCCESS
        if request.id is not None and may_be_ignored and self.get_state(request.id) not in self.READY_STATES:
            self.store_result(request.id, result, state, request=request)

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float = 0.5,
        no_ack: bool = True,
        on_interval: Callable[[], object] | None = None,
    ) -> dict[str, Any]:
        last_s = min(interval or results.LAST_POLL_S, results.LAST_POLL_S)
        limit = None if timeout is None else max(timeout, 0)
        for index, delay in enumerate(
            results.poll_delays(limit, first_s=results.FIRST_POLL_S, last_s=last_s)
        ):
            meta: dict[str, Any] = self.get_task_meta(task_id)
            if meta["status"] in self.READY_STATES:
                return meta
            if index == 1 and timeout is None:
                call_with_usable_connection(lambda: _reject_endless_wait(str(task_id)))
            if on_interval is not None:
                on_interval()
            time.sleep(delay)
        raise TimeoutError("The operation timed out.")

    def _write(self, key: str, name: str, data: str | bytes, *, overrides_job: bool = False) -> None:
        """Store a value. Without ``overrides_job``, the result of the task's job takes precedence."""
        if not self._may_change(str(key), name):
            return
        payload = {
            "data": data if isinstance(data, str) else b64encode(data).decode(),
            "is_base64": not isinstance(data, str),
            "overrides_job": overrides_job,
            **({SCHEMA_KEY: tenant} if (tenant := reach.get_tenant()) else {}),
        }
        with_storage(
            lambda storage: storage.put_signal(unique_key(key), name, payload, now=conf.clock().now())
        )

    def _may_change(self, key: str, name: str) -> bool:
        if reach.get_tenant() is None:
            return True
        return not _is_hidden(
            key, with_storage(lambda storage: find_job(storage, key)), self._read(key, name)
        )

    def _read(self, key: str, name: str) -> dict[str, Any]:
        signal = with_storage(lambda storage: storage.find_signal([unique_key(key)], name))
        return {} if signal is None else dict(signal.payload)


def _is_hidden(key: str, job: Job | None, stored: dict[str, Any]) -> bool:
    """Return whether a task or group is another tenant's. Without a job, it belongs to the schema that stored it."""
    run, owner = current_task_run.get(), get_schema(stored)
    if run is not None and run.task_id == key:
        return False
    return not reach.allows(job) if job else owner is not None and reach.get_tenant() not in (None, owner)


def _data(stored: dict[str, Any]) -> str | bytes:
    return b64decode(stored["data"]) if stored["is_base64"] else str(stored["data"])


def _has_result(job: Job) -> bool:
    """Return whether a job's result is a task's. It is empty if the task ignores results, and can be erased."""
    return job.state == "succeeded" and "status" in (envelope.decode(job.result) or ())


def _describe_stopped_job(job: Job) -> dict[str, Any] | None:
    """Return the state of a job that was cancelled or failed without Celery's knowledge."""
    entry = job.errors[-1] if job.errors else {}
    if job.state == "cancelled":
        return {"status": states.REVOKED, "result": TaskRevokedError(entry.get("reason"))}
    if job.state == "failed":
        error = WorkerLostError(entry.get("error"))
        return {"status": states.FAILURE, "result": error, "traceback": entry.get("traceback")}
    return None


def _reject_endless_wait(task_id: str) -> None:
    """Raise ``ConfigurationError`` if the task's job may be invisible to workers."""
    results.reject_wait_in_transaction()
    if (job := with_storage(lambda storage: find_job(storage, task_id))) is not None:
        results.reject_wait_for_test_job(job.id)
