"""Jobs that leave their thread and process in a worse state than they found them."""

from __future__ import annotations

import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time

from django.db import connection, transaction

from django_belay import job
from django_belay.engine.loop import Loop
from tests.app.worker_jobs import await_file, note


@job(queue="work", max_attempts=1)
def leaves_a_transaction_open(ctx) -> None:
    """Enters ``atomic()`` and never leaves it."""
    transaction.atomic().__enter__()
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1")


@job(queue="work", max_attempts=1)
def leaves_autocommit_off(ctx) -> None:
    transaction.set_autocommit(False)


@job(queue="work", max_attempts=1)
def breaks_its_connection(ctx) -> None:
    """Closes the socket beneath Django's connection."""
    connection.ensure_connection()
    os.close(connection.connection.fileno())
    connection.connection.pgconn.finish()


@job(queue="work", max_attempts=1)
def asks_the_database(ctx, name: str) -> int:
    """Works only on a connection in order."""
    note(f"{name}.threads", threading.current_thread().name)
    with transaction.atomic(durable=True), connection.cursor() as cursor:
        cursor.execute("SELECT 1")
        return cursor.fetchone()[0]


@job(queue="work", max_attempts=1)
def ends_the_loops_of_its_process(ctx) -> None:
    """Breaks what they survive everything else by."""
    Loop._note_recovery = None  # type: ignore[assignment]


@job(queue="work", max_attempts=1)
def leaves_a_thread(ctx, name: str) -> None:
    """Starts a thread that an interpreter waits for at its end, and that never ends."""
    note(f"{name}.started", str(os.getpid()))
    threading.Thread(target=await_file, args=(f"{name}.never", 600.0), daemon=False).start()


@job(queue="work", max_attempts=1)
def closes_its_streams(ctx, name: str) -> None:
    note(f"{name}.started", str(os.getpid()))
    sys.stdout.close()
    sys.stderr.close()


@job(queue="work", max_attempts=1)
def forks_and_both_return(ctx, name: str) -> None:
    """Forgets that the process it forked must not come back."""
    pid = os.fork()
    if pid:
        note(f"{name}.forked", str(pid))
    else:
        note(f"{name}.fork", str(os.getpid()))


@job(queue="work", max_attempts=1)
def tells_its_connection(ctx, name: str) -> None:
    """Its thread, the server's process behind its connection, and how many queries were logged before."""
    connection.force_debug_cursor = True
    logged = len(connection.queries_log)
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        pid = cursor.fetchone()[0]
    note(name, f"{threading.current_thread().name}:{pid}:{logged}")


def _ends_what_it_starts() -> None:
    forked = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600.0,))
    forked.start()
    program = subprocess.Popen(["/bin/sleep", "600"])
    time.sleep(0.5)  # until the forked one sleeps
    for started in (forked, program):
        started.terminate()
    forked.join()
    program.wait()


@job(queue="work", max_attempts=1, timeout=10)
def ends_what_it_starts(ctx) -> None:
    _ends_what_it_starts()


@job(queue="work", max_attempts=1, timeout=10, isolation="process")
def ends_what_it_starts_apart(ctx) -> None:
    _ends_what_it_starts()


@job(queue="work", max_attempts=1, isolation="process")
def dies_beside_its_fork(ctx, name: str) -> None:
    """What it forked holds all that it had open."""
    forked = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600.0,))
    forked.start()
    note(f"{name}.started", str(forked.pid))
    os.kill(os.getpid(), signal.SIGKILL)
