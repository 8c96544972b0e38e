"""A Pydantic AI agent that summarizes files.

It runs on the library's offline ``FunctionModel``, so it needs no API key and costs nothing. Token counts are
estimates, and the price is simulated. To use a real model, pass its name to ``Agent`` and remove ``price``.
"""

from __future__ import annotations

from decimal import Decimal

import pydantic_ai
from pydantic import BaseModel
from pydantic_ai import Agent, ModelMessage, ModelResponse, RunContext, ToolCallPart, ToolReturnPart
from pydantic_ai.models.function import AgentInfo, FunctionModel

from django_belay.contrib.pydantic_ai import DurableAgent

from . import source

SIMULATED_USD_PER_TOKEN = Decimal("0.000004")

pydantic_ai.BANNER_ENABLED = False  # The banner also checks online for updates.


class Summary(BaseModel):
    text: str


def read_file(ctx: RunContext[str]) -> str:
    """Return the source code to summarize."""
    return (source.root() / ctx.deps).read_text(encoding="utf-8")


async def respond(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
    """Play the model's part: request the file, then return the first line of its first docstring."""
    last = messages[-1].parts[-1]
    if not isinstance(last, ToolReturnPart):
        return ModelResponse([ToolCallPart("read_file")])
    docstring = [*last.model_response_str().split('"""'), ""][1].strip()
    return ModelResponse([ToolCallPart(info.output_tools[0].name, {"text": docstring.partition("\n")[0]})])


summarizer = DurableAgent(
    Agent(FunctionModel(respond), name="summarize", deps_type=str, output_type=Summary, tools=[read_file]),
    price=lambda response: response.usage.total_tokens * SIMULATED_USD_PER_TOKEN,
)
