"""Capturing and writing the logs of jobs."""

from __future__ import annotations

import asyncio
import copy
import io
import json
import logging
import logging.config
import queue
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from logging.handlers import QueueHandler, QueueListener
from unittest import mock

import pytest
import structlog
from django.utils.log import RequireDebugTrue
from structlog.stdlib import ProcessorFormatter

from django_belay import Chunk, step
from django_belay.contract.outcome import Succeeded
from django_belay.engine.chunk_run import ChunkRun
from django_belay.engine.logs import log_capture, log_writer
from django_belay.engine.logs.failed_arguments import describe_arguments
from django_belay.engine.logs.log_capture import HANDLER
from django_belay.exceptions import Contended, RetryAfter, StatementTimeout, StorageError, Unavailable
from django_belay.logs import JobIdFilter
from django_belay.records.job_log import MAX_BYTES, MAX_LINES, LogMessage, Tail
from django_belay.storage.base import Ack
from tests.behaviour.engine.driver import Driver
from tests.behaviour.supervised import eventually
from tests.behaviour.workbench import Workbench

logger = logging.getLogger("shop.orders")


@pytest.fixture(autouse=True)
def own_logging(monkeypatch, remove_log_handler):
    for name, value in {"propagate": False, "filters": [], "handlers": [logging.NullHandler()]}.items():
        monkeypatch.setattr(logger, name, value)


@pytest.fixture
def run(journal_store, clock):
    """A function that runs a job to its end and returns the texts in its log."""

    def run(function):
        driver = Driver(journal_store, clock).deploy(function)
        driver.finish()
        return read_texts(journal_store, driver.id)

    return run


def read(store, job_id):
    signal = store.find_signal([f"job:{job_id}"], "$log")
    return Tail.decode(signal and signal.payload)


def read_texts(store, job_id):
    return [line.message.text for line in read(store, job_id).lines]


def spy(store, name, **options):
    return mock.patch.object(store, name, wraps=getattr(store, name), **options)


def test_log_spans_attempts_with_one_write_per_run(driver):
    logger.handlers = [logging.NullHandler()]  # pytest-xdist cannot report a captured surrogate.

    @step(name="charge", max_attempts=1, ignore_args=["login"])
    def charge(amount, api_key, login):
        logger.warning("charging \0\ud800")
        if driver.row.attempt == 1:
            raise ValueError

    def job(ctx):
        logger.warning("starting")
        ctx.step("reserve", logger.warning, "reserving")
        charge(5, "sesame", "sesame")
        ctx.sleep("rest", 60)

    driver.clock.advance(1)  # A run can then tell that it is the first.
    with spy(driver.store, "get_logs") as reads, spy(driver.store, "put_logs") as writes:
        driver.deploy(job).finish()
    assert [(attempt, one.step, one.text) for _, attempt, one in read(driver.store, driver.id).lines] == [
        (1, "", "starting"),
        (1, "reserve", "reserving"),
        (1, "charge#1", "charging ��"),
        (1, "charge#1", "The step raised ValueError. Arguments: amount=5, api_key=***, login=***"),
        (2, "charge#1", "charging ��"),
    ]
    assert (reads.call_count, writes.call_count) == (2, 2)  # The third run has nothing new.


def test_routine_messages_cost_no_storage_call(run, journal_store, caplog):
    caplog.set_level(logging.DEBUG, "django.db.backends")

    def job(ctx):
        logging.getLogger("django.db.backends").debug("SELECT 1")
        logging.getLogger("django_belay.worker").warning("retrying")
        logger.debug("below the level")
        ctx.sleep("rest", 60)

    with spy(journal_store, "get_logs") as reads, spy(journal_store, "put_logs") as writes:
        run(job)
    assert reads.call_count == writes.call_count == 0


def test_logging_is_untouched_if_job_logs_are_off(journal_store, clock):
    row = Workbench(journal_store, clock, job_logs=False).run_once(lambda: logger.warning("hello"))
    assert read_texts(journal_store, row.id) == []
    assert HANDLER not in logger.handlers


def test_handler_of_last_resort_still_prints(run, capsys):
    logger.handlers = []
    assert run(lambda: logger.warning("password=%s", "sesame")) == ["password=***"]
    assert capsys.readouterr().err == "password=sesame\n"  # From logging.lastResort.


def test_redaction_by_a_filter_of_the_projects_handler_applies(run):
    logger.addHandler(handler := logging.StreamHandler())
    handler.addFilter(lambda record: setattr(record, "msg", "redacted"))
    assert run(lambda: logger.warning("Jane paid")) == ["redacted"]


class Redacting(logging.Formatter):
    def format(self, record):
        return super().format(record).replace("Jane", "someone")


def redact_in_place(record):
    record.msg, record.args = record.getMessage().replace("Jane", "someone"), ()
    return True


def add_handler(target, formatter=None, *filters, level=logging.NOTSET):
    handler = logging.StreamHandler(io.StringIO())
    handler.setFormatter(formatter)
    handler.setLevel(level)
    handler.filters = list(filters)
    target.addHandler(handler)
    return handler.stream


@pytest.fixture
def module_logger(monkeypatch):
    """The logger behind ``ctx.log``, at the level that it has in production."""
    target = logging.getLogger(__name__)
    for name, value in {"propagate": False, "filters": [], "handlers": []}.items():
        monkeypatch.setattr(target, name, value)
    target.setLevel(logging.WARNING)
    yield target
    target.setLevel(logging.NOTSET)


def test_formatter_that_only_adds_to_a_message_is_ignored(run):
    add_handler(logger, Redacting("%(asctime)s %(levelname)s %(message)s"))
    assert run(lambda: logger.warning("%s paid", "John")) == ["John paid"]


def test_redaction_by_any_formatter_applies_to_the_message_and_the_traceback(run):
    add_handler(logger)
    add_handler(logger, Redacting("%(levelname)s %(message)s"))

    def job():
        logger.warning("%s paid", "Jane")
        logger.error("failed", exc_info=ValueError("Jane"))
        logger.error("Jane " * 2000, exc_info=ValueError("Jane"))

    *texts, long = run(job)
    assert texts == ["WARNING someone paid", "ERROR failed\nValueError: someone"]
    assert long.startswith("ERROR someone")
    assert long.endswith("ValueError: someone")
    assert len(long) <= 6144


@pytest.mark.parametrize("encode", [lambda fields: json.dumps(fields).encode(), dict], ids=["bytes", "dict"])
@pytest.mark.parametrize("has_traceback", [False, True])
def test_formatter_that_returns_no_text(run, encode, has_traceback):
    class Wire(logging.Formatter):
        def format(self, record):
            text = super().format(record) if has_traceback else record.getMessage()
            return encode({"message": text.replace("Jane", "someone"), "sent": time.monotonic()})

    def job():
        logger.warning('%s "paid"', "Zoë")
        logger.error("failed", exc_info=ValueError("declined"))
        logger.error("%s failed", "Jane", exc_info=ValueError("Jane" if has_traceback else "declined"))

    logger.addHandler(handler := logging.Handler())
    handler.emit, handler.formatter = handler.format, Wire()
    *texts, redacted = run(job)
    assert texts == ['Zoë "paid"', "failed\nValueError: declined"]
    assert ("someone failed" in redacted, "ValueError" in redacted, "Jane" in redacted) == (True, True, False)


def test_failing_formatter_reveals_no_arguments(run, monkeypatch):
    monkeypatch.setattr(logging, "raiseExceptions", False)
    add_handler(logger, Redacting("%(missing)s %(message)s"))
    assert run(lambda: logger.warning("%s paid", "Jane")) == ["%s paid (could not be formatted: ValueError)"]


def test_logging_that_was_configured_since_the_previous_job_is_captured(run, monkeypatch):
    child, seen = logging.getLogger("shop.orders.refunds.late"), []
    assert run(lambda: child.warning("first")) == ["first"]
    logger.handlers.clear()
    assert run(lambda: child.warning("no handlers")) == ["no handlers"]
    monkeypatch.setattr(child, "propagate", False)
    assert run(lambda: child.warning("no propagation")) == ["no propagation"]
    add_handler(child, Redacting())
    assert run(lambda: child.warning("Jane")) == ["someone"]
    child.handlers[0].addFilter(lambda record: seen.append(record.msg) or True)
    assert run(lambda: child.warning("new filter")) == seen == ["new filter"]
    assert child.handlers[0].filters[-1].__module__ == HANDLER.__module__
    child.handlers.clear()
    run(lambda: None)
    # This replaces a placeholder, so the number of loggers stays the same.
    monkeypatch.setattr(parent := logging.getLogger("shop.orders.refunds"), "propagate", False)
    assert run(lambda: parent.warning("new logger")) == ["new logger"]


def configure(**options):
    logging.config.dictConfig({"version": 1, "disable_existing_loggers": False, **options})


def build_redacting_handler():
    handler = logging.StreamHandler(io.StringIO())
    handler.setFormatter(Redacting())
    return handler


def replace_filters(logger):
    logger.parent.handlers[0].setFormatter(Redacting())
    logger.parent.handlers[0].filters = []


#: Changes of a logger whose parent has two handlers and doesn't propagate, and what is then stored of "Jane".
CHANGES = {
    "propagation stops": (lambda logger: setattr(logger, "propagate", False), "Jane"),
    "propagation resumes": (lambda logger: setattr(logger.parent, "propagate", True), "Jane"),
    "handler added": (lambda logger: logger.addHandler(build_redacting_handler()), "someone"),
    "handlers set": (lambda logger: setattr(logger, "handlers", [build_redacting_handler()]), "someone"),
    "handler appended": (lambda logger: logger.parent.handlers.append(build_redacting_handler()), "someone"),
    "handler appended to an empty list": (
        lambda logger: logger.handlers.append(build_redacting_handler()),
        "someone",
    ),
    "handlers cleared": (lambda logger: logger.parent.handlers.clear(), "Jane"),
    "handlers replaced": (lambda logger: setattr(logger.parent, "handlers", []), "Jane"),
    "filters replaced": (replace_filters, "someone"),
    "dictConfig() of the logger": (lambda logger: configure(loggers={logger.name: {"propagate": 0}}), "Jane"),
    "dictConfig() of the root": (
        lambda logger: configure(root={"handlers": []}, loggers={logger.parent.name: {"propagate": True}}),
        "Jane",
    ),
}


@pytest.fixture
def child_name(monkeypatch):
    """The name of a logger that doesn't exist yet."""
    monkeypatch.setattr(logging.root, "handlers", [])
    monkeypatch.setattr(logging.config, "_clearExistingHandlers", lambda: None)  # It would close pytest's.
    parent = logging.getLogger(f"shop_{uuid.uuid4().hex}")
    parent.propagate = False
    add_handler(parent)
    add_handler(parent)
    return f"{parent.name}.orders"


@pytest.mark.parametrize("is_new", [True, False])
@pytest.mark.parametrize("name", CHANGES)
def test_message_is_stored_once_after_any_change(run, child_name, name, is_new):
    change, text = CHANGES[name]
    if not is_new:
        logging.getLogger(child_name)
    run(lambda: None)
    run(lambda: None)
    run(lambda: change(logging.getLogger(child_name)))
    assert run(lambda: logging.getLogger(child_name).warning("Jane")) == [text]


def test_handlers_that_were_copied_to_an_unused_list_are_found_by_their_first_message(run, child_name):
    child = logging.getLogger(child_name)
    run(lambda: None)
    run(lambda: None)
    child.handlers.extend(child.parent.handlers)
    run(lambda: child.warning("paid"))
    assert run(lambda: child.warning("paid")) == ["paid"]


def test_handler_can_pass_unknown_attributes_to_another(run, child_name):
    class Proxy(logging.Handler):
        def __init__(self, target):
            super().__init__()
            self.target = target

        def __getattr__(self, name):
            return getattr(self.target, name)

        def emit(self, record):
            self.target.emit(record)

    run(lambda: None)
    child, handler = logging.getLogger(child_name), Proxy(logging.StreamHandler(io.StringIO()))
    child.addHandler(handler)
    assert run(lambda: child.warning("paid")) == ["paid"]
    assert handler.stream.getvalue() == "paid\n"


def test_handler_is_put_in_place_again_only_after_a_change(run, child_name, module_logger):
    child = logging.getLogger(child_name)
    run(lambda: None)
    run(lambda: None)
    with mock.patch.object(log_capture, "list_loggers", wraps=log_capture.list_loggers) as list_loggers:
        assert len(run(lambda ctx: (child.warning("paid"), ctx.log.info("sent")))) == 2
        run(lambda: None)
        assert not list_loggers.called
        child.propagate = False
        run(lambda: None)
        assert list_loggers.called


def test_new_handler_redacts_although_another_run_starts_while_it_writes(run, child_name):
    def job():
        handler = build_redacting_handler()
        handler.flush = log_capture.install  # As another thread would.
        (child := logging.getLogger(child_name)).addHandler(handler)
        child.warning("Jane")

    assert run(job) == ["someone"]


def test_filter_of_a_handler_sees_each_record_once(run):
    seen = []
    add_handler(logger, None, lambda record: seen.append(record.msg) or True)
    assert run(lambda: logger.warning("paid")) == seen == ["paid"]


class Counting(logging.Filter):
    def __init__(self, *, accepts):
        super().__init__()
        self.accepts, self.seen = accepts, []

    def filter(self, record):
        self.seen.append(record.levelname)
        return self.accepts


@pytest.mark.parametrize("accepts", [False, True])
@pytest.mark.parametrize("has_lock", [False, True])
def test_filter_counts_only_the_records_that_reach_its_handler(run, module_logger, accepts, has_lock):
    counting = Counting(accepts=accepts)
    counting.lock = threading.Lock() if has_lock else None
    add_handler(module_logger, None, counting, level=logging.WARNING)
    texts = run(lambda ctx: ctx.log.info("paid") or ctx.log.warning("late"))
    assert ([text.partition(": ")[2] for text in texts], counting.seen) == (["paid", "late"], ["WARNING"])


@pytest.mark.parametrize("ensure_ascii", [False, True])
def test_json_formatter_that_only_escapes_is_ignored(run, ensure_ascii):
    class Json(logging.Formatter):
        def format(self, record):
            return json.dumps({"text": super().format(record)}, ensure_ascii=ensure_ascii)

    add_handler(logger, Json())
    texts = run(lambda: logger.error('"Zoë" paid', exc_info=ValueError("two\nlines")))
    assert texts == ['"Zoë" paid\nValueError: two\nlines']


@pytest.mark.parametrize("level", [logging.INFO, logging.WARNING])
def test_filter_may_return_a_redacted_copy(run, module_logger, level):
    def redact(record):
        redact_in_place(record := copy.copy(record))
        return record

    add_handler(module_logger, None, redact)
    [text] = run(lambda ctx: ctx.log.log(level, "%s paid", "Jane"))
    assert text.endswith(": someone paid")


def test_filter_that_holds_a_lock_still_redacts(run, module_logger):
    class Locked(logging.Filter):
        def filter(self, record):
            with self.lock:
                return redact_in_place(record)

    (locked := Locked()).lock = threading.Lock()
    add_handler(module_logger, None, locked, level=logging.WARNING)
    [text] = run(lambda ctx: ctx.log.info("%s paid", "Jane"))
    assert text.endswith(": someone paid")


def test_handler_that_rejects_a_record_still_redacts_it(run):
    logger.handlers = []  # Those of pytest would accept it.
    add_handler(logger, None, RequireDebugTrue(), redact_in_place)
    assert run(lambda: logger.warning("%s paid", "Jane")) == ["someone paid"]


def test_formatter_behind_a_queue_applies(run):
    logger.addHandler(handler := QueueHandler(queue.SimpleQueue()))
    (target := logging.StreamHandler()).setFormatter(Redacting())
    handler.listener = QueueListener(handler.queue, target)
    assert run(lambda: logger.warning("%s paid", "Jane")) == ["someone paid"]


@pytest.mark.parametrize(
    "renderers",
    [
        [structlog.dev.ConsoleRenderer(colors=True, exception_formatter=structlog.dev.plain_traceback)],
        [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()],
    ],
    ids=["console", "json"],
)
def test_structlog_is_stored_as_its_formatter_renders_it_and_only_once(run, renderers):
    def redact(_logger, _name, event):
        return {**event, "card": "hidden"}

    stamp = structlog.processors.TimeStamper()
    processors = [ProcessorFormatter.remove_processors_meta, stamp, redact, *renderers]
    add_handler(logger, ProcessorFormatter(processors=processors))
    log = structlog.wrap_logger(logger, [ProcessorFormatter.wrap_for_formatter])
    card, password = "4242 4242", "open-sesame"

    def job(ctx):
        try:
            int("x")
        except ValueError:
            log.exception("charge_failed", card=card, password=password)
        ctx.sleep("rest", 60)

    [text] = run(job)
    assert all(part in text for part in ("charge_failed", "hidden", "Traceback", "ValueError")), text
    assert not any(part in text for part in (card, password, "exc_info", "\x1b")), text


def test_info_of_the_context_is_stored_but_reaches_no_handler(run, module_logger):
    alerts, callers = [], []
    output = add_handler(module_logger, Redacting(), level=logging.WARNING)
    add_handler(module_logger, None, alerts.append, level=logging.ERROR)
    module_logger.addFilter(lambda record: callers.append(record.funcName) or "noise" not in record.msg)

    def job(ctx):
        assert ctx.log.isEnabledFor(logging.INFO)
        ctx.log.debug("too detailed")
        module_logger.info("not through the context")
        ctx.log.info("noise")
        ctx.log.info("%s paid", "Jane")
        ctx.log.warning("late")

    # Sentry wraps this method.
    with mock.patch.object(
        logging.Logger, "callHandlers", autospec=True, side_effect=logging.Logger.callHandlers
    ) as calls:
        texts = run(job)
    assert [text.partition(": ")[2] for text in texts] == ["someone paid", "late"]
    assert output.getvalue() == texts[1] + "\n"
    assert [call.args[1].levelname for call in calls.call_args_list if call.args[0].name == __name__] == [
        "WARNING"
    ]
    assert (alerts, callers) == ([], ["job"] * 3)


def test_handler_for_other_records_does_not_format_info_of_the_context(run, module_logger):
    add_handler(module_logger, logging.Formatter("%(user)s"), lambda record: hasattr(record, "user"))
    add_handler(module_logger)
    [text] = run(lambda ctx: ctx.log.info("paid"))
    assert text.endswith(": paid")


def test_mistake_in_a_call_that_is_only_stored_does_not_fail_the_job(run, module_logger):
    [text] = run(lambda ctx: ctx.log.info("paid", extra={"name": "reserved"}))
    assert text.endswith(": paid (could not be logged: KeyError)")


def test_info_of_the_context_is_not_even_created_if_job_logs_are_off(journal_store, clock, module_logger):
    seen = []
    module_logger.addFilter(seen.append)
    row = Workbench(journal_store, clock, job_logs=False).run_once(lambda ctx: ctx.log.info("paid"))
    assert (row.state, seen) == ("succeeded", [])


def test_filters_of_the_logger_apply(run):
    def redact(record):
        record.msg = record.msg.replace("Jane", "someone")
        return record.msg != "noise"

    def job():
        logger.warning("first")
        logger.addFilter(redact)
        logger.warning("noise")
        logger.warning("Jane paid")

    assert run(job) == ["first", "someone paid"]


def test_awkward_records(run):
    logger.handlers = [logging.NullHandler()]  # Those of pytest raise formatting errors.

    class Talkative:
        def __str__(self):
            logger.warning("%s", self)
            return "talkative"

    def job():
        logger.warning("%d items", "many")
        logger.warning("%s", Talkative())
        logging.makeLogRecord({})
        try:
            int("x")
        except ValueError:
            logger.exception("failed")

    *texts, trace = run(job)
    assert texts == ["%d items (could not be formatted: TypeError)", "talkative"]
    assert trace.startswith("failed\nTraceback")
    assert 'int("x")' in trace


@pytest.mark.parametrize("padding", [0, 3000])
def test_flood_keeps_the_newest_lines(run, journal_store, padding):
    def job():
        for number in range(600):
            logger.warning("%s %s", number, "x" * padding)

    with spy(journal_store, "put_logs") as writes:
        texts = run(job)
    [((_, [payload]), _)] = writes.call_args_list
    assert texts[-1].startswith("599 ")
    assert len(texts) <= MAX_LINES
    assert len(json.dumps(payload)) <= MAX_BYTES
    assert payload["truncated"]


def test_replayed_lines_do_not_push_out_others(run):
    numbers = iter(range(1000))

    def job(ctx):
        ctx.step("first", logger.warning, "useful")
        for _ in range(300):
            logger.warning("different in every run: %s", next(numbers))
        ctx.sleep("rest", 60)
        logger.warning("done")

    texts = run(job)
    assert (texts[0], texts[-1]) == ("useful", "done")


def test_line_before_a_wait_appears_once_per_call(journal_store, clock):
    def job(ctx):
        for name in "abc":
            logger.warning("waiting")
            ctx.wait_signal(name)

    driver = Driver(journal_store, clock).deploy(job)
    for name in "abc":
        driver.run()
        driver.signal(name, 1)
    driver.finish()
    assert read_texts(journal_store, driver.id) == ["waiting"] * 3


def test_pool_thread_logs_in_its_step(journal_store, clock):
    def fetch():
        with ThreadPoolExecutor(1) as pool:
            pool.submit(logger.warning, "pooled")

    row = Workbench(journal_store, clock).run_once(lambda ctx: ctx.step("fetch", fetch))
    assert [line.message.step for line in read(journal_store, row.id).lines] == ["fetch"]


def test_chunk_shares_one_write_and_the_size_limit(journal_store, clock):
    def job(items):
        for _ in range(50):
            logger.warning("x" * 1000)

    bench = Workbench(journal_store, clock)
    bench.define(job, chunk=Chunk(size=3))
    ids = [bench.add() for _ in range(3)]
    with spy(journal_store, "put_logs") as writes:
        bench.runner.execute_all(ChunkRun([bench.prepare() for _ in ids]))
    assert writes.call_count == 1
    assert all(0 < read(journal_store, job_id).size <= MAX_BYTES / 3 for job_id in ids)


def test_arguments_of_a_named_async_step(run):
    async def divide(number, token):
        return 1 / number

    async def job(ctx):
        await ctx.step("divide", divide, ctx.attempt - 1, "sesame")

    assert run(job) == ["The step raised ZeroDivisionError. Arguments: number=0, token=***"]


@dataclass(slots=True)
class Login:
    user: str = "jane"
    password: str = "sesame"
    pin: int = field(default=1, repr=False)


def test_short_form_of_arguments():
    for value, expected in [
        (Login(), "Login(user='jane', password=***)"),
        ({"token": 1, "rows": [[1]]}, "{'token': ***, 'rows': [<list>]}"),
        ([("Cookie", "sesame")], "[['Cookie', ***]]"),
        (list(range(100)), "[0, 1, 2, 3, 4, …]"),
        ("db://jane:sesame@host", "'db://jane:***@host'"),
        ("x" * 1000, repr("x" * 77 + "…")),
        (10**5000, "<int>"),
    ]:
        assert describe_arguments((lambda value: None, [value], {}, ())) == f"value={expected}"
    assert describe_arguments((lambda: None, ["sesame"], {"n": 1}, ())) == "<str>, n=1"


def test_filter_adds_the_job_id(journal_store, clock):
    ids = []
    logger.filters = [JobIdFilter(), lambda record: ids.append(record.belay_job_id)]
    row = Workbench(journal_store, clock).run_once(lambda: logger.warning("inside"))
    logger.warning("outside")
    logger.warning("about a job", extra={"belay_job_id": 99})
    assert ids == [row.id, None, 99]


@pytest.mark.merge
def test_worker_writes_while_an_async_job_runs(make_child, store, monkeypatch):
    monkeypatch.setattr(log_writer, "INTERVAL_S", 0.02)
    may_finish = threading.Event()

    async def job(ctx):
        await asyncio.to_thread(logger.warning, "started %s", ctx.id)
        await asyncio.to_thread(may_finish.wait, 20)
        logger.warning("finished")

    child = make_child(job)
    ids = [child.add(), child.add()]
    child.start()
    eventually(lambda: all(read_texts(store, job_id) for job_id in ids))
    may_finish.set()
    eventually(lambda: all(child.state(job_id) == "succeeded" for job_id in ids))
    assert [read_texts(store, job_id) for job_id in ids] == [[f"started {n}", "finished"] for n in ids]


@pytest.mark.first_case
@pytest.mark.merge
@pytest.mark.parametrize(
    ("effect", "texts"),
    [
        pytest.param([[1], [1], mock.DEFAULT], ["hello"], id="locked"),
        pytest.param([Unavailable("down")] * 2 + [mock.DEFAULT], ["hello"], id="outage"),
        pytest.param([Contended("table")] * 2 + [mock.DEFAULT], ["hello"], id="brief lock"),
        pytest.param(StorageError("rejected"), [], id="rejected"),
        pytest.param(StatementTimeout("slow"), [], id="timeout"),
    ],
)
def test_job_succeeds_whatever_becomes_of_the_write(make_child, store, effect, texts):
    child = make_child(lambda: logger.warning("hello"))
    job_id = child.add()
    if isinstance(effect, list):
        effect = [[job_id] if isinstance(one, list) else one for one in effect]
    with spy(store, "put_logs", side_effect=effect):
        child.start()
        eventually(lambda: child.state(job_id) == "succeeded")
    assert read_texts(store, job_id) == texts
    eventually(lambda: not child.process.acks.logs._closed)


def test_last_tail_is_taken_only_after_an_earlier_write_has_ended(journal_store, clock):
    bench = Workbench(journal_store, clock)
    bench.define(lambda: None)
    job_id, run = bench.add(), bench.prepare()
    writer, put_logs = log_writer.LogWriter(journal_store, clock), journal_store.put_logs
    is_writing, is_closing = threading.Event(), threading.Event()

    def write_late(*args, **kwargs):
        if not is_writing.is_set():
            is_writing.set()
            assert is_closing.wait(20)
        return put_logs(*args, **kwargs)

    writer.add(run, LogMessage("INFO", "shop", "", "first"))
    writer.write_soon()
    with spy(journal_store, "put_logs", side_effect=write_late), ThreadPoolExecutor(1) as pool:
        earlier = pool.submit(writer.run_once)
        assert is_writing.wait(20)
        writer.add(run, LogMessage("INFO", "shop", "", "last"))
        run.log_buffer.written = mock.Mock(wait=lambda _: (is_closing.set(), earlier.result()))
        writer.close(run)
        is_closing.set()
    assert read_texts(journal_store, job_id) == ["first", "last"]


@pytest.mark.merge
def test_retry_is_acked_although_its_earlier_log_cannot_be_read(make_child, store, connection, monkeypatch):
    def job(ctx):
        if ctx.attempt == 1:
            raise RetryAfter(0)
        connection.execute("BEGIN; LOCK belay_signals")
        logger.warning("hello")

    monkeypatch.setattr(log_writer, "MAX_WAIT_S", 0.05)
    child = make_child(job)
    job_id = child.add()
    child.start()
    try:
        eventually(lambda: child.state(job_id) == "succeeded")
    finally:
        connection.execute("ROLLBACK")


def test_logs_wait_for_one_lock_only_once(journal_store, clock, monkeypatch):
    def close_at(seconds):
        """End a retry that has logged. Return how long its read may wait, and whether its ack must wait."""
        monkeypatch.setattr(log_writer, "monotonic", lambda: seconds)
        bench.add()
        run = bench.prepare()
        run.is_first = False
        writer.add(run, LogMessage("INFO", "shop", "", "hello"))
        with (
            spy(journal_store, "get_logs") as read,
            spy(journal_store, "put_logs", side_effect=Contended("table")),
        ):
            writer.close(run)
            return read.call_args.kwargs["wait_s"], bool(writer.write_closed([Ack(run.lease, Succeeded())]))

    bench = Workbench(journal_store, clock)
    bench.define(lambda: None)
    writer = log_writer.LogWriter(journal_store, clock, keeps_closed=True)
    assert list(map(close_at, (0, 4, 6, 12, 100))) == [
        (5, True),
        (1, True),
        (0.1, False),
        (0.1, False),
        (5, True),
    ]
    writer.write_soon()
    assert close_at(200) == (0.1, False)
