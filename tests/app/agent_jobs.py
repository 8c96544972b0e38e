"""Agent jobs for tests with real workers. Only those workers import this module, because it loads slowly."""

from __future__ import annotations

import asyncio

from django.contrib.auth.models import Group
from pydantic_ai import Agent, ModelResponse, RequestUsage, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from django_belay import Budget, job
from django_belay.contrib.pydantic_ai import DurableAgent
from tests.app.worker_jobs import note, site


async def keep_calling(messages, info) -> ModelResponse:
    """Call the tool forever. The third request hangs until the test calls ``site.release(prompt)``."""
    prompt, turn = messages[0].parts[0].content, len(messages) // 2 + 1
    note(f"{prompt}.started", str(turn))
    while turn == 3 and not (site() / f"{prompt}.go").exists():
        await asyncio.sleep(0.01)
    call = ToolCallPart("create_group", {"name": f"{prompt} {turn}"})
    return ModelResponse([call], usage=RequestUsage(input_tokens=4000))  # $0.01


def create_group(name: str) -> int:
    return Group.objects.create(name=name).pk  # The name is unique, so a repeated call fails.


agent = DurableAgent(Agent(FunctionModel(keep_calling, model_name="gpt-4o"), tools=[create_group]))


@job(queue="work", backoff=[0.1], budget=Budget(usd="0.045"))
def sync_agent() -> None:
    agent.run_sync("sync")


@job(queue="work", backoff=[0.1], budget=Budget(usd="0.045"))
async def async_agent() -> None:
    await agent.run("async")


@job(queue="work", timeout=3, max_attempts=1)
def hanging_agent() -> None:
    try:
        agent.run_sync("hanging")
    finally:
        note("cleanup.started", "")
