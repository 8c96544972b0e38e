"""Pydantic AI agents record their requests and tool calls as steps. All models here are offline."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from copy import copy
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
    UsageLimits,
)
from pydantic_ai.capabilities import ModelFallback
from pydantic_ai.exceptions import ModelConnectionError, ModelQuotaExceededError
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from pydantic_ai.models.test import TestModel

from django_belay import Budget, Cost, approvals, job, rates, step, steps
from django_belay.checks import check_belay
from django_belay.client import aget
from django_belay.contrib.pydantic_ai import DurableAgent
from django_belay.exceptions import BudgetExceeded, ConfigurationError, JobCancelled, JobFailed, StepMismatch
from django_belay.steps import current_async_context, current_context, current_step
from django_belay.testing import drain, override_belay

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("belay_clock"), pytest.mark.release]


@pytest.fixture(autouse=True)
def _forget_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the limits of these agents from the system checks of other tests."""
    monkeypatch.setattr(steps, "definitions", [])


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
    calls = []
    handle = ask(Script([["look"]]).agent(Tool(lambda: calls.append("look"), name="look", durable=False)))
    drain(with_scheduled=True)
    assert (handle.refresh().state, calls) == ("succeeded", ["look", "look"])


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
        return await asyncio.gather(*map(serve, "ab", delays, strict=False))

    assert (finish(start(program)), script.requests) == (["a", "b"], 4)


@pytest.mark.parametrize("ignore_args", [[], ["user_prompt"]])
def test_changed_prompt(ignore_args) -> None:
    agent, prompts = Script().agent(ignore_args=ignore_args), iter("abc")
    handle = start(lambda: agent.run_sync(next(prompts)).output)
    if ignore_args:
        assert finish(handle) == "a"
    else:
        with pytest.raises(StepMismatch, match="different value for 'user_prompt'"):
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
    approvals.reject(handle.id, by="ann", comment="Too much.", request_id=approvals.pending(handle.id)[0].id)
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


RATES = {
    "plan": {"usd": "0.001", "resets": "monthly", "per_key": True},
    "gpt": {"tokens": 600, "period": "1h"},
}


@pytest.mark.parametrize("rate_key", ["user_prompt", lambda user_prompt, deps: user_prompt])
def test_requests_wait_for_the_agents_limits(ask, belay_clock, rate_key) -> None:
    script = Script([["create"]])
    limits = {
        "rate": ["gpt", "plan"],
        "rate_key": rate_key,
        "estimate": lambda messages: Cost(tokens=50 * len(messages)),
    }
    with override_belay(RATES=RATES):
        handle = ask(script.agent(create, **limits))
        assert (script.requests, rates.get_usage("plan", key="hi")) == (
            1,
            Cost(usd=Decimal("0.002"), tokens=500),
        )
        rates.put("plan", key="hi", usd=1)
        drain()
        assert script.requests == 1  # Three messages need more tokens than are left.
        assert (finish(handle), script.requests) == ("1", 2)


def test_limits_of_an_agent_are_checked() -> None:
    with pytest.raises(ConfigurationError, match="unknown parameter 'tenant'"):
        Script().agent(rate="plan", rate_key="tenant")
    Script().agent(rate="plna")
    assert any("'bot/model' has rate='plna'" in error.msg for error in check_belay())


def test_unpriced_model_fails_a_cap_of_dollars(ask) -> None:
    with override_belay(RATES=RATES), pytest.raises(JobFailed, match="cap 'plan' cannot be enforced"):
        finish(ask(Script(model_name="local").agent(rate="plan", rate_key="user_prompt")))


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


@pytest.mark.parametrize("price", [lambda _: 1 / 0, lambda _: -1, lambda _: "free", lambda _: Decimal("NaN")])
def test_failing_price_function_does_not_repeat_the_request(price, caplog) -> None:
    script = Script()
    agent = script.agent(price=price)
    handle = start(lambda: agent.run_sync("hi").output, budget=Budget(usd=1), max_attempts=3)
    assert (finish(handle), script.requests, spent(handle)) == ("hi", 1, (2000, 500))
    assert "The price function failed" in caplog.text


# Changes to tools between the runs of a job


def run_versions(*agents: DurableAgent) -> Any:
    """Start a job whose first run uses the first agent, and so on. Its result is what the model was told."""
    remaining = list(agents)

    def program() -> list[str]:
        agent = remaining.pop(0) if remaining[1:] else remaining[0]
        parts = [part for message in agent.run_sync("hi").all_messages()[2::2] for part in message.parts]
        # Pydantic AI may also tell the model that a tool was removed.
        return [str(part.content) for part in parts if part.part_kind != "tool-availability-delta"]

    return start(program)


def reject(ctx: RunContext, **arguments: Any) -> None:
    raise ModelRetry("Not allowed.")


def pause() -> str:
    current_context().sleep("pause", 60)
    return "paused"


CHANGED_TOOLS = {
    "removed": [],
    "hidden": [Tool(create, prepare=lambda ctx, tool: None)],
    "new_parameter": [Tool(lambda amount: 0, name="create")],
    "rejected": [Tool(create, args_validator=reject)],
    "validator_fails": [Tool(create, args_validator=lambda ctx: 1 / 0)],
    "needs_approval": [Tool(create, requires_approval=True)],
    "needs_no_approval": [Tool(create)],
}


@pytest.mark.parametrize("change", CHANGED_TOOLS)
@pytest.mark.parametrize("turns", [[["create"], ["pause"]], [["create", "pause"]]], ids=["earlier", "latest"])
def test_recorded_call_is_replayed_after_its_tool_changes(change: str, turns) -> None:
    script = Script(turns)
    handle = run_versions(script.agent(create, pause), script.agent(*CHANGED_TOOLS[change], pause))
    assert (sorted(finish(handle)), Group.objects.count()) == (["1", "paused"], 1)


@pytest.mark.parametrize("change", ["removed", "rejected", "needs_no_approval"])
@pytest.mark.parametrize("is_conditional", [False, True])
def test_approvals_are_replayed_after_their_tool_changes(change: str, is_conditional: bool) -> None:
    def ask_first(ctx: RunContext) -> int:
        if not ctx.tool_call_approved:
            raise ApprovalRequired
        return create()

    script = Script([["create", "create"]])
    old = script.agent(Tool(ask_first, name="create", requires_approval=not is_conditional))
    handle = run_versions(old, old, old, script.agent(*CHANGED_TOOLS[change]))
    approvals.approve(handle.id, by="ann")
    drain()
    approvals.reject(handle.id, by="ann", comment="Once.", request_id=approvals.pending(handle.id)[0].id)
    assert (finish(handle), Group.objects.count()) == (["1", "The tool call was denied. Once."], 1)


def test_removed_tool_replays_its_errors_in_an_agent_with_output_tools() -> None:
    def flaky() -> int:
        if (number := create()) < 3:
            raise ModelRetry("Again.")
        return number

    script = Script([["flaky"]] * 3)
    old, new = (
        DurableAgent(Agent(script.model, name="bot", output_type=[str, Order], tools=tools))
        for tools in ([Tool(flaky, max_retries=3)], [])
    )
    assert finish(run_versions(old, new)) == ["Again.", "Again.", "3"]


@pytest.mark.parametrize("change", ["removed", "rejected"])
@pytest.mark.parametrize("requires_approval", [False, True])
def test_rejected_call_does_not_run_after_its_tool_changes(change: str, requires_approval: bool) -> None:
    script = Script([["create"]])
    new = script.agent(Tool(create, requires_approval=requires_approval))
    finish(run_versions(script.agent(*CHANGED_TOOLS[change]), new))
    assert Group.objects.count() == 0


def test_rejected_call_is_not_confused_with_a_later_call_that_has_its_id() -> None:
    def reject_first(ctx: RunContext) -> None:
        if ctx.run_step == 1:
            reject(ctx)

    agent = Script([["create"], ["create"]]).agent(Tool(create, args_validator=reject_first))
    assert finish(run_versions(agent)) == ["Not allowed.", "1"]


def test_suspended_call_continues_although_its_validator_now_rejects_it() -> None:
    def pay(amount: Decimal) -> str:
        return f"{step(create)()} {pause()} {amount!r}"

    script = Script([["pay"]], {"amount": 5})
    handle = run_versions(script.agent(pay), script.agent(Tool(pay, args_validator=reject)))
    assert finish(handle) == ["1 paused Decimal('5')"]


@pytest.mark.parametrize("change", ["removed", "new_parameter"])
def test_suspended_call_freezes_the_job_until_its_tool_is_restored(change: str) -> None:
    script = Script([["create"]])
    old = script.agent(Tool(lambda: f"{step(create)()} {pause()}", name="create"))
    handle = run_versions(old, script.agent(*CHANGED_TOOLS[change]), old)
    with pytest.raises(ConfigurationError, match="Restore the tool"):
        finish(handle)
    assert (handle.retry().done, handle.unfreeze().done) == (False, True)
    assert finish(handle) == ["1 paused"]


def test_usage_of_delegates_is_replayed() -> None:
    inner, totals = Script().agent(), []

    async def delegate(ctx: RunContext) -> str:
        await inner.run("hi", usage=ctx.usage)
        if ctx.tool_call_id == "c1":
            raise ToolFailed("No answer.")
        if ctx.tool_call_id == "c2":
            await current_async_context().sleep("pause", 60)
        return "ok"

    async def program() -> None:
        usage = (await Script([["delegate"] * 3]).agent(delegate).run("hi")).usage
        totals.append((usage.requests, usage.tool_calls, usage.total_tokens, usage.cost))

    finish(handle := start(program))
    assert totals[:2] == [(5, 2, 2500, Decimal("0.01"))] * 2
    assert spent(handle) == (10_000, 2500)


# Busy providers


@dataclass
class Busy(Script):
    errors: list[Exception] = field(default_factory=list)

    async def respond(self, messages, info) -> ModelResponse:
        if self.errors:
            self.requests += 1
            raise self.errors.pop(0)
        return await super().respond(messages, info)


def seconds_until_ready(handle: Any, clock: Any) -> float:
    return (handle.refresh().job.ready_at - clock.now()).total_seconds()


def test_busy_provider_is_awaited_without_using_an_attempt(ask, belay_clock) -> None:
    script = Busy(errors=[ModelHTTPError(429, "m", headers={"Retry-After": "600"}), ModelHTTPError(503, "m")])
    handle = ask(script.agent())
    assert (seconds_until_ready(handle, belay_clock), script.requests) == (600, 1)
    belay_clock.advance(600)
    drain()
    assert 2 <= seconds_until_ready(handle, belay_clock) <= 2.5
    assert (finish(handle), script.requests, spent(handle), handle.job.errors) == ("hi", 3, (2000, 500), [])


def test_waiting_ends_and_the_next_attempt_of_the_job_makes_one_request(ask) -> None:
    script = Busy(errors=[ModelHTTPError(500, "m") for _ in range(9)])
    handle = ask(script.agent(max_attempts=3), max_attempts=2)
    with pytest.raises(JobFailed, match="status_code: 500"):
        finish(handle)
    assert script.requests == 4


@pytest.mark.parametrize(
    "error",
    [
        ModelHTTPError(400, "m"),
        ModelHTTPError(500, "m", headers={"x-should-retry": "false"}),
        ModelHTTPError.for_category(ModelQuotaExceededError, status_code=429, model_name="m"),
    ],
)
def test_permanent_error_is_not_awaited(error) -> None:
    agent = Busy(errors=[error]).agent()
    assert start(lambda: agent.run_sync("hi").output).refresh().state == "failed"


def test_error_that_the_job_handled_is_not_awaited_in_a_replay() -> None:
    script = Busy(errors=[ModelHTTPError(503, "m")])
    agents = [script.agent(max_attempts=1), script.agent(), script.agent()]

    def program() -> str:
        try:
            return agents.pop(0).run_sync("hi").output
        except ModelHTTPError:
            return "handled"

    assert (finish(start(program)), script.requests) == ("handled", 1)


@pytest.mark.parametrize("kind", ["model", "capability"])
def test_job_waits_after_every_fallback_has_failed(ask, belay_clock, kind: str) -> None:
    first, second = (Busy(errors=[ModelHTTPError(429, "m", retry_after=30)]) for _ in range(2))
    if kind == "model":
        agent = Agent(FallbackModel(first.model, second.model))
    else:
        agent = Agent(first.model, capabilities=[ModelFallback(second.model)])
    handle = ask(DurableAgent(agent))
    assert (first.requests, second.requests, seconds_until_ready(handle, belay_clock)) == (1, 1, 30)
    assert (finish(handle), first.requests + second.requests) == ("hi", 3)


@pytest.mark.parametrize("error", [ModelHTTPError(503, "m"), ModelConnectionError("m", "Refused.")])
def test_retry_for_outlasts_an_outage(ask, error) -> None:
    script = Busy(errors=[copy(error) for _ in range(12)])
    handle = ask(script.agent(retry_for="1h"))
    assert (finish(handle), script.requests, handle.job.errors) == ("hi", 13, [])


@pytest.mark.parametrize(("retry_after", "seconds"), [(None, 100), (40, 80)])
def test_retry_for_ends_in_time_for_another_agent(belay_clock, retry_after, seconds) -> None:
    first = Busy(errors=[ModelHTTPError(503, "m", retry_after=retry_after) for _ in range(99)])
    agent, fallback, started_at = first.agent(retry_for=100), Script().agent(), belay_clock.now()

    def program() -> list[Any]:
        try:
            return [agent.run_sync("hi").output]
        except ModelHTTPError:
            return [
                fallback.run_sync("hi").output,
                round((current_context().now() - started_at).total_seconds()),
            ]

    assert finish(start(program)) == ["hi", seconds]


@pytest.mark.parametrize(
    "options", [{"max_attempts": 0}, {"retry_for": 0}, {"max_attempts": 3, "retry_for": 60}]
)
def test_invalid_retry_options(options) -> None:
    with pytest.raises(ConfigurationError, match=min(options)):
        Script().agent(**options)


# Suspended responses


class Background(FunctionModel):
    """A model that returns or raises the given items, and counts the responses that it starts and cancels."""

    def __init__(self, *items: ModelResponse | Exception, delay: float | None = 2) -> None:
        super().__init__(self.respond, model_name="gpt-4o")
        self.items, self.delay, self.started, self.cancelled = list(items), delay, 0, 0

    async def respond(self, messages, info) -> ModelResponse:
        self.started += not isinstance(messages[-1], ModelResponse)
        if isinstance(item := self.items.pop(0), Exception):
            raise item
        return item

    def continuation_delay(self, response: ModelResponse) -> float | None:
        return self.delay

    async def cancel_suspended_response(self, response: ModelResponse) -> None:
        self.cancelled += 1


def segment(text: str, tokens: int, *, id: str = "r1", state: Any = "suspended") -> ModelResponse:
    usage = RequestUsage(input_tokens=tokens)
    return ModelResponse([TextPart(text)], usage=usage, provider_response_id=id, state=state)


@pytest.mark.parametrize("error", [ModelHTTPError(429, "m"), ConnectionError()])
def test_background_response_survives_errors_and_is_charged_once(ask, error) -> None:
    model = Background(segment("a", 400), error, segment("ab", 800), segment("abc", 1200, state="complete"))
    handle = ask(DurableAgent(Agent(model)), max_attempts=2, budget=Budget(usd=1))
    assert (finish(handle), spent(handle), model.started, model.cancelled) == ("abc", (3000, 1200), 1, 0)
    assert len(handle.job.errors) == isinstance(error, ConnectionError)


def test_each_segment_of_a_paused_turn_is_charged(ask) -> None:
    model = Background(segment("a", 400), segment("b", 800, id="r2", state="complete"), delay=None)
    handle = ask(DurableAgent(Agent(model)))
    assert (finish(handle), spent(handle)) == ("ab", (3000, 1200))


def test_abandoned_background_response_is_cancelled() -> None:
    agent = DurableAgent(Agent(model := Background(segment("a", 400))))
    handle = start(lambda: agent.run_sync("hi", usage_limits=UsageLimits(total_tokens_limit=1)).output)
    assert (handle.refresh().state, model.cancelled) == ("failed", 1)


# Live text


def payloads(handle: Any) -> list[dict[str, Any]]:
    return [event.payload for event in handle.events()]


def read_text(events: list[dict[str, Any]]) -> dict[str, str]:
    """Assemble the messages as the manual's JavaScript does."""
    messages: dict[str, list[str]] = {}
    for event in events:
        messages[event["message"]] = [*messages.get(event["message"], [])[: event["index"]], event["text"]]
    return {message: "".join(chunks) for message, chunks in messages.items()}


def streaming_agent(stream: Any, *tools: Any) -> DurableAgent:
    model = FunctionModel(stream_function=stream, model_name="gpt-4o")
    return DurableAgent(Agent(model, name="bot", tools=tools), emit_text=True)


def test_text_is_emitted_during_the_request_and_restarts_after_an_error(ask) -> None:
    drafts = ["Good 🙂", "Bad"]

    async def stream(messages, info):
        yield (draft := drafts.pop())
        handle = await aget(current_async_context().id)
        async with asyncio.timeout(30):
            while read_text(await sync_to_async(payloads)(handle)) != {"bot#1/1": draft}:
                await asyncio.sleep(0.01)
        if drafts:
            raise ModelHTTPError(503, "m")
        yield " end"

    handle = ask(streaming_agent(stream))
    assert finish(handle) == "Good 🙂 end"
    assert [event["text"] for event in payloads(handle) if event["text"]] == ["Bad", "Good 🙂", " end"]
    assert read_text(payloads(handle)) == {"bot#1/1": "Good 🙂 end"}


def test_text_is_batched_and_is_not_emitted_again(ask) -> None:
    async def stream(messages, info):
        for _ in range(1000):
            yield "token\0"
        if len(messages) == 1:
            yield {0: DeltaToolCall("pause", "{}")}

    handle = ask(streaming_agent(stream, pause))
    first = payloads(handle)
    finish(handle)
    assert [event for event in payloads(handle) if event["message"] == "bot#1/1"] == first
    assert read_text(payloads(handle)) == {"bot#1/1": "token" * 1000, "bot#1/2": "token" * 1000}
    assert len(first) < 100


def test_failure_to_emit_does_not_lose_the_response(ask, settings, caplog) -> None:
    async def stream(messages, info):
        yield "x" * 2000

    settings.BELAY = {**settings.BELAY, "MAX_SIGNAL_BYTES": 1000}
    assert finish(ask(streaming_agent(stream))) == "x" * 2000
    assert "Could not emit" in caplog.text


def test_streaming_run_waits_and_emits_text() -> None:
    errors = [ModelHTTPError(429, "m")]

    async def stream(messages, info):
        if errors:
            raise errors.pop()
        yield "Hello"

    async def program() -> str:
        async with streaming_agent(stream).run_stream("hi") as result:
            return await result.get_output()

    assert finish(handle := start(program)) == "Hello"
    assert read_text(payloads(handle)) == {"bot#1/1": "Hello"}


# Interaction with timeouts and concurrent work


def test_waits_are_allowed_under_timeouts() -> None:
    model = Background(ModelHTTPError(429, "m"), segment("a", 400), segment("ab", 800, state="complete"))

    async def program() -> str:
        async with asyncio.timeout(600):
            return (
                await DurableAgent(Agent(model)).run("hi", model_settings={"request_timeout": 600})
            ).output

    assert finish(start(program)) == "ab"


def test_other_agents_continue_while_one_waits() -> None:
    busy, other = Busy(errors=[ModelHTTPError(429, "m", retry_after=60)]), Script([["acreate"]] * 3)

    async def program() -> list[str]:
        results = await asyncio.gather(busy.agent().run("hi"), other.agent(acreate).run("hi"))
        return [result.output for result in results]

    handle = start(program)
    assert (busy.requests, other.requests) == (1, 4)
    assert (finish(handle), busy.requests, other.requests) == (["hi", "3"], 2, 4)


def test_error_in_one_tool_is_not_held_up_by_another_that_waits(ask) -> None:
    async def wait() -> None:
        await current_async_context().wait_signal("never")

    async def fail() -> None:
        raise KeyError("broken")

    with pytest.raises(JobFailed, match="broken"):
        ask(Script([["wait", "fail"]]).agent(wait, fail)).result(timeout=0)


def test_errors_in_parallel_delegates_do_not_wait_for_each_other(ask, monkeypatch) -> None:
    monkeypatch.setattr("django_belay.engine.durable.concurrency.activity.GRACE_S", 3600)
    inner = Script([["fail"]]).agent(Tool(lambda: 1 / 0, name="fail"))

    async def delegate() -> None:
        await inner.run("hi")

    with pytest.raises(JobFailed, match="division by zero"):
        ask(Script([["delegate", "delegate"]]).agent(delegate)).result(timeout=0)


@pytest.mark.parametrize("id_length", [1, 300])
def test_tool_with_nested_steps_finishes_after_another_fails(ask, id_length: int) -> None:
    started = asyncio.Event()

    async def slow() -> None:
        started.set()
        for _ in range(20):
            await step(acreate)()

    async def fail() -> None:
        await started.wait()
        raise KeyError("broken")

    calls = [ToolCallPart(name, {}, name * id_length) for name in ("slow", "fail")]
    model = FunctionModel(lambda messages, info: ModelResponse(calls))
    handle = ask(DurableAgent(Agent(model, tools=[slow, fail])))
    assert (handle.refresh().state, step_names(handle)[-1].endswith("/slow#1")) == ("failed", True)


def test_step_that_takes_the_run_context_can_wait(ask) -> None:
    @step
    def wait(ctx: RunContext) -> str:
        return pause()

    assert finish(ask(Script([["wait"]]).agent(wait))) == "paused"


def test_default_attempts_do_not_multiply_through_an_agent() -> None:
    calls = []

    def respond(messages: Any, info: Any) -> ModelResponse:
        calls.append("model")
        if len(messages) > 1:
            raise ModelHTTPError(503, "test")
        return ModelResponse([ToolCallPart("search")])

    @step
    def search() -> str:
        calls.append("tool")
        raise ConnectionError if current_step().attempt == 1 else ModelRetry("Use other words.")

    agent = DurableAgent(Agent(FunctionModel(respond), tools=[search]), max_attempts=2)

    def program() -> Any:
        try:
            return step(name="ask")(lambda: agent.run_sync("hi").output)()
        except ModelHTTPError:
            return "unavailable"

    assert finish(start(program, max_attempts=2)) == "unavailable"
    assert calls == ["model", "tool", "tool", "model", "model"]
