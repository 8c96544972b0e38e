"""Jobs that leak or damage the state of their thread or process."""

from __future__ import annotations

import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from unittest import mock

from django.db import connection, transaction

from django_belay import job
from django_belay.contract.backoff import ExponentialBackoff
from tests.app.worker_jobs import await_file, note


@job(queue="work", max_attempts=1)
def leaves_a_transaction_open(ctx) -> None:
    transaction.atomic().__enter__()
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1")


@job(queue="work", max_attempts=1)
def leaves_autocommit_off(ctx) -> None:
    transaction.set_autocommit(False)


@job(queue="work", max_attempts=1)
def breaks_its_connection(ctx) -> None:
    """Close the socket underneath Django's connection."""
    connection.ensure_connection()
    os.close(connection.connection.fileno())
    connection.connection.pgconn.finish()


@job(queue="work", max_attempts=1)
def queries_database(ctx, name: str) -> int:
    """Run a query that requires a working connection with no open transaction."""
    note(f"{name}.threads", threading.current_thread().name)
    with transaction.atomic(durable=True), connection.cursor() as cursor:
        cursor.execute("SELECT 1")
        return cursor.fetchone()[0]


@job(queue="work", max_attempts=1)
def breaks_worker_loops(ctx) -> None:
    """Break a method that every ``Loop`` calls outside its exception handler."""
    mock.patch.object(ExponentialBackoff, "reset", None).start()


@job(queue="work", max_attempts=1)
def leaves_a_thread(ctx, name: str) -> None:
    """Start a non-daemon thread that blocks the interpreter's exit."""
    mock.patch("__main__.EXIT_S", 0.2).start()  # Shorten the worker process's wait for such threads.
    threading.Thread(target=await_file, args=(f"{name}.never", 600.0), daemon=False).start()
    note(f"{name}.started", str(os.getpid()))


@job(queue="work", max_attempts=1)
def closes_its_streams(ctx, name: str) -> None:
    sys.stdout.close()
    sys.stderr.close()
    note(f"{name}.started", str(os.getpid()))


@job(queue="work", max_attempts=1)
def forks_and_both_return(ctx, name: str) -> None:
    """Fork, and return from the job in both processes."""
    pid = os.fork()
    if pid:
        note(f"{name}.forked", str(pid))
    else:
        note(f"{name}.fork", str(os.getpid()))


@job(queue="work", max_attempts=1)
def records_connection(ctx, name: str) -> None:
    """Write down the thread's name, the PostgreSQL backend's pid and the length of the query log."""
    connection.force_debug_cursor = True
    logged = len(connection.queries_log)
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        pid = cursor.fetchone()[0]
    note(name, f"{threading.current_thread().name}:{pid}:{logged}")


def _start_and_terminate_subprocesses() -> None:
    def sleep() -> None:
        note("fork.started", "")
        time.sleep(600)

    forked = multiprocessing.get_context("fork").Process(target=sleep)
    forked.start()
    program = subprocess.Popen(["/bin/sleep", "600"])
    await_file("fork.started")
    for process in (forked, program):
        process.terminate()
    forked.join()
    program.wait()


@job(queue="work", max_attempts=1, timeout=30)
def terminates_subprocesses(ctx) -> None:
    _start_and_terminate_subprocesses()


@job(queue="work", max_attempts=1, timeout=30, isolation="process")
def terminates_subprocesses_isolated(ctx) -> None:
    _start_and_terminate_subprocesses()


@job(queue="work", max_attempts=1, isolation="process")
def forks_and_crashes(ctx, name: str) -> None:
    """Kill the job's process while a fork still holds its file descriptors."""
    forked = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600.0,))
    forked.start()
    note(f"{name}.started", str(forked.pid))
    os.kill(os.getpid(), signal.SIGKILL)
