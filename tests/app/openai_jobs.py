"""Agent jobs that use OpenAI's client with a local server."""

from __future__ import annotations

from typing import Any

from openai import AsyncOpenAI
from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
from pydantic_ai.providers.openai import OpenAIProvider

from django_belay import Budget, job
from django_belay.contrib.pydantic_ai import DurableAgent


@job(queue="work", backoff=[0.1], budget=Budget(usd=1, tokens=1000))
async def answer(url: str, background: bool = False) -> str:
    settings: Any = {"max_retries": 0, **({"openai_background": True} if background else {})}
    model = OpenAIResponsesModel if background else OpenAIChatModel
    async with AsyncOpenAI(base_url=url, api_key="test") as client:
        agent = Agent(
            model("gpt-4o", provider=OpenAIProvider(openai_client=client), settings=settings), name="bot"
        )
        return (await DurableAgent(agent, emit_text=True).run("hi")).output
