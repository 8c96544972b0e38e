"""The value of ``ctx.on_abort()``."""

from django_belay.engine.caller.boundary import durable


class Compensation:
    """A call that ``ctx.on_abort()`` has stored."""

    def __init__(self, job_run: durable.DurableRun, name: str) -> None:
        self._job_run, self._declaration = job_run, name

    def withdraw(self) -> None:
        """Keep the call from running, because the work is final or has been undone in another way."""
        with self._job_run.calls.durable(), self._job_run.run.engine():
            durable.compensations.withdraw(self._job_run, self._declaration)

    async def awithdraw(self) -> None:
        """Async variant of ``withdraw()``."""
        await self._job_run.call_durable(self.withdraw, in_job_thread=self._job_run.may_be_in_transaction)
