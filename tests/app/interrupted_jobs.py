"""Jobs whose first run is interrupted while one of their threads continues."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

from asgiref.sync import sync_to_async

from django_belay import client, job
from django_belay.engine.run import active_run
from django_belay.exceptions import Shutdown


@job(queue="notices")
def late_notice(text: str) -> None:
    pass


def notify(inbox: int) -> None:
    if (run := active_run()).is_first:
        time.sleep(0.2)  # Let the job start to wait for this thread.
        run.interrupt(Shutdown)
        time.sleep(0.2)  # Let the interrupt reach the job's function.
    late_notice.enqueue("thread")
    client.get(inbox).send("thread")


@job(queue="work")
async def notify_in_thread(ctx, inbox: int, way: str) -> None:
    await ctx.step("pay", list)
    try:
        await (asyncio.to_thread(notify, inbox) if way == "to_thread" else sync_to_async(notify)(inbox))
    finally:
        await late_notice.aenqueue("finally")


@job(queue="work")
def notify_in_pool(ctx, inbox: int) -> None:
    ctx.step("pay", list)
    try:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(notify, inbox).result()
    finally:
        late_notice.enqueue("finally")
