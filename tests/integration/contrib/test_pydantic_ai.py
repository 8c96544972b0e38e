"""Pydantic AI agents record their requests and tool calls as steps. All models here are offline."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID, uuid4

import pytest
from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from pydantic import BaseModel, Field
from pydantic_ai import (
    Agent,
    ApprovalRequired,
    BinaryContent,
    ModelHTTPError,
    ModelResponse,
    ModelRetry,
    RequestUsage,
    RunContext,
    TextPart,
    Tool,
    ToolCallPart,
    ToolFailed,
    ToolReturn,
)
from pydantic_ai.capabilities import ModelFallback
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.test import TestModel

from django_belay import Budget, Cost, approvals, job, step
from django_belay.contrib.pydantic_ai import DurableAgent
from django_belay.exceptions import BudgetExceeded, JobCancelled, JobFailed
from django_belay.steps import current_async_context, current_context, current_step
from django_belay.testing import drain

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("belay_clock")]


PROGRAMS: list[Callable[[], Any]] = []


@job(kind="agents.sync", max_attempts=1)
def sync_job(ctx, program: int) -> Any:
    value = PROGRAMS[program]()
    ctx.sleep("replay", 1)
    return value


@job(kind="agents.async", max_attempts=1)
async def async_job(ctx, program: int) -> Any:
    value = await PROGRAMS[program]()
    await ctx.sleep("replay", 1)
    return value


@job(kind="agents.parent", max_attempts=1, budget=Budget(usd=1, include_children=True))
def parent_job(ctx, program: int) -> str:
    return str(ctx.map_children("agent", sync_job, [{"program": program}], return_exceptions=True)[0])


def start(program: Callable[[], Any], definition: Any = None, **options: Any) -> Any:
    """Run a program in a job that then sleeps, so that its result comes from a replay."""
    PROGRAMS.append(program)
    definition = definition or (async_job if inspect.iscoroutinefunction(program) else sync_job)
    handle = definition.using(**options).enqueue(program=len(PROGRAMS) - 1)
    drain()
    return handle


def finish(handle: Any) -> Any:
    drain(with_scheduled=True)
    result = handle.result(timeout=0)
    assert (replay := handle.replay()).agrees, replay
    return result


def step_names(handle: Any) -> list[str]:
    return [record.name for record in handle.steps() if not record.name.startswith("$")]


def spent(handle: Any) -> tuple[int, int]:
    return handle.refresh().job.spent_usd_micros, handle.job.spent_tokens


@pytest.fixture(params=["run", "run_sync"])
def ask(request: pytest.FixtureRequest) -> Callable[..., Any]:
    def ask(agent: DurableAgent, **options: Any) -> Any:
        async def run() -> Any:
            return (await agent.run("hi")).output

        return start(run if request.param == "run" else lambda: agent.run_sync("hi").output, **options)

    return ask


@dataclass
class Script:
    """A model that calls the named tools in each turn, and then repeats the last message it received."""

    turns: list[list[str]] = field(default_factory=list)
    arguments: dict[str, Any] = field(default_factory=dict)
    usage: dict[str, Any] = field(default_factory=lambda: {"input_tokens": 400, "output_tokens": 100})
    model_name: str = "gpt-4o"
    requests: int = 0

    async def respond(self, messages, info) -> ModelResponse:
        self.requests += 1
        tools = [*self.turns, []][len(messages) // 2]
        calls = [ToolCallPart(name, self.arguments, f"c{index}") for index, name in enumerate(tools)]
        text = TextPart("|".join(str(part.content) for part in messages[-1].parts))
        return ModelResponse(calls or [text], usage=RequestUsage(**self.usage))

    @property
    def model(self) -> FunctionModel:
        return FunctionModel(self.respond, model_name=self.model_name)

    def agent(self, *tools: Any, **options: Any) -> DurableAgent:
        return DurableAgent(Agent(self.model, name="bot", tools=tools), **options)


def create() -> int:
    """Create a row, which is visible only in the test's transaction, and return its number."""
    return int(Group.objects.create(name=Group.objects.count() + 1).name)


async def acreate() -> int:
    return await sync_to_async(create)()


def test_requests_and_tool_calls_run_once(ask) -> None:
    script = Script([["create"], ["acreate"]])
    create()
    handle = ask(script.agent(create, acreate))
    assert (finish(handle), script.requests, Group.objects.count()) == ("3", 3, 3)
    inner = ["model#1", "c0/create#1", "model#2", "c0/acreate#2", "model#3"]
    assert step_names(handle) == ["bot#1", *(f"bot#1/{name}" for name in inner)]
    assert spent(handle) == (6000, 1500)


def test_plain_agent_outside_a_job() -> None:
    agent = Script([["one"]], model_name="unknown").agent(Tool(lambda: 1, name="one"))
    with asyncio.Runner() as runner:
        assert runner.run(agent.run("hi")).output == agent.run_sync("hi").output == "1"


def test_parallel_tools_finish_before_the_job_suspends(ask) -> None:
    started = asyncio.Event()

    async def work(ctx: RunContext) -> str:
        if ctx.tool_call_id == "c0":
            await started.wait()
            await asyncio.sleep(0.05)
        else:
            started.set()
            await current_async_context().sleep("pause", 60)
        return f"{ctx.tool_call_id}={await acreate()}"

    handle = ask(Script([["work", "work"]]).agent(work))
    assert "bot#1/c0/work#1" in step_names(handle)
    assert finish(handle) == "c0=1|c1=2"


def test_steps_as_tools_and_inside_tools(ask) -> None:
    @step(cost=Cost(usd=1))
    def pay(amount: Decimal) -> Decimal:
        create()
        return amount * 2

    @step
    async def name(ctx: RunContext, amount: int) -> str:
        return current_step().name

    def pay_twice(amount: Decimal) -> Decimal:
        first = pay(amount)
        current_context().sleep("pause", 60)
        return pay(first)

    handle = ask(Script([["pay"], ["name", "pay_twice"]], {"amount": 1}).agent(pay, name, pay_twice))
    assert finish(handle) == "bot#1/c0/name#2/name#1|4"
    assert (Group.objects.count(), spent(handle)[0]) == (3, 3_006_000)


@pytest.mark.parametrize("error", [ModelRetry, ToolFailed])
def test_tool_errors_that_the_model_saw_are_replayed(ask, error) -> None:
    def flaky() -> str:
        if create() == 1:
            raise error("Try again.")
        return "ok"

    assert finish(ask(Script([["flaky"], ["flaky"]]).agent(flaky))) == "ok"
    assert Group.objects.count() == 2


@pytest.mark.parametrize("reason", ["error", "sleep"])
def test_stopping_in_one_tool_does_not_repeat_another(ask, reason: str) -> None:
    has_created, divisors = asyncio.Event(), [1, 0]

    async def slow() -> int:
        number = await acreate()
        has_created.set()
        await asyncio.sleep(0.05)
        return number

    async def stop() -> float | None:
        await has_created.wait()
        if reason == "sleep":
            return await sync_to_async(current_context().sleep)("pause", 60)
        return 1 / divisors.pop()

    script = Script([["slow", "stop"]])
    assert finish(ask(script.agent(slow, stop), max_attempts=2)).startswith("1|")
    assert script.requests == 2


def test_caught_agent_failure_is_replayed() -> None:
    async def flaky() -> float:
        return 1 / (await acreate() - 1)

    def program() -> str:
        try:
            return Script([["flaky"]]).agent(flaky).run_sync("hi").output
        except ZeroDivisionError:
            return "fallback"

    assert (finish(start(program)), Group.objects.count()) == ("fallback", 1)


def test_interrupt_passes_through_parallel_tools(ask) -> None:
    def stop() -> None:
        current_context().cancel("enough")

    with pytest.raises(JobCancelled, match="enough"):
        finish(ask(Script([["stop", "stop", "acreate"]]).agent(stop, acreate)))


def test_tool_that_is_not_durable_runs_again(ask) -> None:
    ask(Script([["create"]]).agent(Tool(create, durable=False)))
    drain(with_scheduled=True)
    assert Group.objects.count() == 2


class Order(BaseModel):
    total: Decimal = Field(alias="Total")


def test_structured_output_and_tool_results() -> None:
    image, results = BinaryContent(b"\xff\x00", media_type="image/png"), []
    tools = [
        Tool(lambda: Order(Total=1), name="order"),
        Tool(lambda: image, name="image"),
        Tool(lambda: ToolReturn({"b": 1, "a": None}, content=["See", image], metadata=7), name="rich"),
    ]
    agent = DurableAgent(
        Agent(TestModel(custom_output_args={"Total": "9.90"}), output_type=Order, tools=tools)
    )
    finish(start(lambda: results.append(agent.run_sync("hi"))))
    for result in (results[0], results[1]):
        order, photo, rich, extra = result.all_messages()[2].parts
        assert result.output == Order(Total="9.90")
        assert (order.content, rich.content, rich.metadata) == ({"Total": "1"}, {"b": 1, "a": None}, 7)
        assert photo.content.data == extra.content[-1].data == image.data


def test_steps_in_instructions_and_output_validators(ask) -> None:
    agent = Agent(Script([["create"]]).model, tools=[create])
    agent.instructions(lambda: str(step(create)()))
    agent.output_validator(lambda output: f"{output} {step(create)()}")
    assert (finish(ask(DurableAgent(agent))), Group.objects.count()) == ("2 4", 4)


def test_runs_in_a_loop_share_an_event_loop() -> None:
    loops = set()

    async def tool() -> int:
        loops.add(asyncio.get_running_loop())
        return await acreate()

    agent = Script([["tool"]]).agent(tool)
    assert finish(start(lambda: [agent.run_sync("hi").output for _ in range(3)])) == ["1", "2", "3"]
    assert len(loops) == 1


def test_concurrent_runs_that_start_in_another_order() -> None:
    async def customer(ctx: RunContext[str]) -> str:
        return ctx.deps

    script, delays = Script([["customer"]]), [0, 0.02]
    agent = script.agent(customer)

    async def serve(name: str, delay: float) -> str:
        await asyncio.sleep(delay)
        return (await agent.run("hi", deps=name)).output

    async def program() -> list[str]:
        delays.reverse()
        return await asyncio.gather(*map(serve, "ab", delays))

    assert (finish(start(program)), script.requests) == (["a", "b"], 4)


@pytest.mark.parametrize("ignore_args", [[], ["user_prompt"]])
def test_changed_prompt(ignore_args) -> None:
    agent, prompts = Script().agent(ignore_args=ignore_args), iter("abc")
    handle = start(lambda: agent.run_sync(next(prompts)).output)
    if ignore_args:
        assert finish(handle) == "a"
    else:
        with pytest.raises(JobFailed, match="different value for 'user_prompt'"):
            finish(handle)


def test_agent_called_from_a_tool(ask) -> None:
    inner = Script([["create"]]).agent(Tool(create, requires_approval=True))

    async def delegate(ctx: RunContext) -> str:
        return (await inner.run("hi", usage=ctx.usage)).output

    handle = ask(Script([["delegate", "delegate"]]).agent(delegate))
    for _ in range(2):
        approvals.approve(handle.id, by="ann", request_id=approvals.pending(handle.id)[0].id)
        drain()
    assert sorted(finish(handle).split("|")) == ["1", "2"]
    assert spent(handle) == (12_000, 3000)


def test_approval_rejection_and_timeout(ask, belay_clock) -> None:
    def refund(ctx: RunContext, amount: int) -> int:
        if not ctx.tool_call_approved:
            raise ApprovalRequired
        return create()

    script = Script([["refund"] * 3], {"amount": 5})
    handle = ask(script.agent(refund, approval_timeout=60))
    assert [request.prompt for request in approvals.pending(handle.id)] == ['Call refund with {"amount": 5}?']
    assert (handle.refresh().state, Group.objects.count()) == ("awaiting", 0)
    approvals.approve(handle.id, by="ann")
    drain()
    approvals.reject(handle.id, by="ann", comment="Too much.")
    drain()
    belay_clock.advance(61)
    assert finish(handle).split("|") == [
        "1",
        "The tool call was denied. Too much.",
        "The tool call was denied. The approval request timed out.",
    ]
    assert (script.requests, Group.objects.count()) == (2, 1)


def test_tool_requests_its_own_approval(ask, monkeypatch) -> None:
    keys = []

    def refund() -> str:
        keys.append(current_step().idempotency_key)
        return approvals.request("Refund?").by

    agent = Script().agent()
    agent.wrapped.tool_plain(refund)
    monkeypatch.setattr(agent.wrapped, "model", TestModel())
    handle = ask(agent, budget=Budget(tokens=10_000))
    approvals.approve(handle.id, by="ann")
    assert finish(handle) == '{"refund":"ann"}'
    assert keys[0] == keys[1]


def test_approval_of_a_tool_with_a_changing_default() -> None:
    def refund(key: Annotated[UUID, Field(default_factory=uuid4)], order: Order) -> int:
        return create()

    agent = Script([["refund"]], {"order": {"Total": 1}}).agent(Tool(refund, requires_approval=True))
    handle = start(lambda: agent.run_sync("hi").output)
    approvals.approve(handle.id, by="ann")
    assert finish(handle) == "1"


def test_fork_repeats_only_later_requests(ask) -> None:
    script = Script([["create"]])
    finish(handle := ask(script.agent(create)))
    assert (finish(handle.fork("bot#1/model#2")), script.requests) == ("1", 3)


def test_budget_stops_the_agent_and_a_retry_continues(ask) -> None:
    script = Script([["create"]] * 3)
    handle = ask(script.agent(create), budget=Budget(usd="0.003"))
    with pytest.raises(BudgetExceeded):
        finish(handle)
    assert (script.requests, Group.objects.count()) == (2, 1)
    handle.retry(budget=Budget(usd=1))
    assert (finish(handle), script.requests) == ("3", 4)


@pytest.mark.parametrize(
    ("reported", "price", "micros"),
    [(None, None, 3), (Decimal("0.5"), None, 500_000), (Decimal(1), Decimal("1e-9"), 1), (None, 0, 0)],
)
def test_price_sources_and_rounding(reported, price, micros) -> None:
    agent = Script(usage={"input_tokens": 1, "cost": reported}).agent(price=lambda response: price)
    handle = start(lambda: agent.run_sync("hi").output, budget=Budget(usd=1))
    assert (finish(handle), spent(handle)) == ("hi", (micros, 1))


def test_unpriced_model_fails_a_dollar_budget(ask) -> None:
    script, prices = Script([["create"]], model_name="local"), {}
    handle = ask(script.agent(create, price=lambda r: prices.get(r.model_name)), budget=Budget(usd=1))
    with pytest.raises(JobFailed, match="'local' has no known price"):
        finish(handle)
    prices["local"] = Decimal("0.1")
    handle.retry()
    assert (finish(handle), script.requests, spent(handle)) == ("1", 2, (100_000, 1000))


def test_unpriced_model_fails_a_shared_budget() -> None:
    agent = Script(model_name="local").agent()
    handle = start(lambda: agent.run_sync("hi").output, parent_job)
    assert f"dollar budget of job {handle.id} cannot" in finish(handle)


def test_unpriced_model_warns_without_a_dollar_budget(caplog) -> None:
    agent = Script(model_name="free").agent()
    assert finish(start(lambda: agent.run_sync("hi").output, budget=Budget(tokens=500))) == "hi"
    assert caplog.text.count("'free' has no known price") == 1


def test_missing_usage_fails_a_token_budget() -> None:
    agent = Script(usage={"input_tokens": 1, "unmeasured_requests": 1}).agent()
    with pytest.raises(JobFailed, match="reported no usage"):
        finish(start(lambda: agent.run_sync("hi").output, budget=Budget(tokens=500)))


def test_response_rejected_by_a_fallback_model_is_charged(ask) -> None:
    def reject(response: ModelResponse) -> bool:
        return response.model_name == "gpt-4o-mini"

    model = FallbackModel(Script(model_name="gpt-4o-mini").model, Script().model, fallback_on=reject)
    assert spent(ask(DurableAgent(Agent(model)))) == (2120, 1000)


def test_request_that_led_to_a_fallback_is_not_repeated(ask) -> None:
    def unavailable(messages, info) -> ModelResponse:
        create()
        raise ModelHTTPError(503, "primary")

    agent = Agent(FunctionModel(unavailable), capabilities=[ModelFallback(Script().model)])
    assert (finish(ask(DurableAgent(agent))), Group.objects.count()) == ("hi", 1)


@pytest.mark.parametrize("method", ["run_stream", "run_stream_events"])
def test_streaming(method: str) -> None:
    agent = DurableAgent(Agent(TestModel(), tools=[create]))

    async def run_stream() -> str:
        async with agent.run_stream("hi") as stream:
            return "".join([text async for text in stream.stream_text(delta=True, debounce_by=None)])

    async def run_stream_events() -> str:
        async with agent.run_stream_events("hi") as events:
            return [event async for event in events][-1].result.output

    handle = start(locals()[method])
    assert (finish(handle), len(step_names(handle))) == ('{"create":1}', 4)
    assert spent(handle)[1] > 0


def test_run_stream_sync_is_rejected() -> None:
    with pytest.raises(JobFailed, match=r"Use run_sync\(\)"):
        finish(start(lambda: Script().agent().run_stream_sync("hi")))
