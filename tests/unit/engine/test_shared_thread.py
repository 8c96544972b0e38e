import asyncio

from django_belay.engine.durable.concurrency.blocking import SharedThread


def test_task_can_make_a_call_after_a_closing_loop_has_cancelled_its_last():
    async def clean_up(thread):
        try:
            await thread.call(lambda: "cancelled")
        except asyncio.CancelledError:
            return await thread.call(lambda: "cleaned up")

    async def main():
        task = asyncio.create_task(clean_up(SharedThread()))
        await asyncio.sleep(0)
        for other in asyncio.all_tasks() - {asyncio.current_task()}:
            other.cancel()
        return await asyncio.wait_for(task, 20)

    assert asyncio.run(main()) == "cleaned up"
