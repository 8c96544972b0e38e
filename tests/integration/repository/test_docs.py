"""Checks the manual's generated pages, links, code examples, options and tutorial against the code."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterable
from itertools import pairwise
from pathlib import Path

import pytest

from django_belay import conf
from docs import generate
from docs.generate.parsers import read_commands
from tests.integration.repository import examples, inline_code, public_api
from tests.integration.repository.tutorial import Block, Tutorial, blocks, check_tutorials, matches
from tests.integration.workers import stop_owner
from tests.prerequisites import ROOT

DOCS = ROOT / "docs"


@pytest.mark.parametrize("page", sorted(generate.PAGES))
def test_generated_page_is_up_to_date(page: str) -> None:
    assert (DOCS / page).read_text(encoding="utf-8") == generate.PAGES[page](), "run: python -m docs.generate"


def test_command_reference_has_every_option() -> None:
    sections = (DOCS / "reference" / "commands.md").read_text(encoding="utf-8").split("\n## ")
    by_title = {section.partition("\n")[0]: section for section in sections}
    for command in read_commands():
        common = [line for line in by_title["Common options"].splitlines() if f"`{command.name}`" in line]
        shown = set(re.findall(r"`(--[\w-]+)", "".join([by_title[command.name], *common])))
        options = [option for one in (command, *command.subcommands) for option in one.options]
        assert shown == {flag for option in options for flag in option.flags}, command.name


def _table_keys(first: str, after: str) -> list[str]:
    """Return the keys in the tables between two headings of the settings page."""
    text = (DOCS / "reference" / "settings.md").read_text(encoding="utf-8")
    section = text[text.index(f"## {first}\n") : text.index(f"## {after}\n")]
    return re.findall(r"^\| `(\w+)` \|", section, flags=re.M)


@pytest.mark.parametrize(
    ("first", "after", "keys"),
    [
        ("Common settings", "Job discovery", set(conf.KEYS) - {"CLOCK"}),  # simulated_time() sets CLOCK.
        (
            "Options of the PostgreSQL storage",
            "Options of the journal storage",
            conf.PostgresOptions.__dataclass_fields__,
        ),
        ("Options of the journal storage", "Options of a queue", conf.JournalOptions.__dataclass_fields__),
    ],
)
def test_settings_page_lists_every_key(first: str, after: str, keys: Iterable[str]) -> None:
    assert sorted(_table_keys(first, after)) == sorted(keys)


def test_api_reference_describes_every_job_option() -> None:
    text = (DOCS / "reference" / "api" / "jobs.md").read_text(encoding="utf-8")
    section = text[text.index("The options are:") : text.index("Raises:")]
    assert sorted(re.findall(r"^- `(\w+)`:", section, flags=re.M)) == sorted(public_api.JOB_OPTIONS)


def test_relative_links_resolve() -> None:
    broken = [
        f"{page.relative_to(ROOT)}: {target}"
        for page in [*ROOT.glob("*.md"), *DOCS.rglob("*.md"), *(ROOT / "soak").rglob("*.md")]
        for target in re.findall(r"\]\(([^)#:]+)(?:#[^)]*)?\)", page.read_text(encoding="utf-8"))
        if not (page.parent / target).exists()
    ]
    assert broken == []


PAGES = [ROOT / "README.md", *sorted(DOCS.rglob("*.md"))]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_code_examples_match_the_api(page: Path) -> None:
    assert examples.find_errors(page) == []


@pytest.mark.parametrize(
    ("block", "error"),
    [
        ("```python\nclient.signal(1, …)\n```", "does not compile: invalid character"),
        ("```python\nreturn 1\n```", "does not compile: 'return' outside function"),
        ("```python\nfrom django_belay import jobs_of\n```", "django_belay has no jobs_of"),
        ("```python\nclient.signal(1, 'go')\n```", "client is not imported in any block of the page"),
        ("```python\nos.getpid()\n```", "os is not imported in any block of the page"),
        (
            "```python\nfrom django_belay import client\n```\n```python\nclient.sign(1)\n```",
            "client.sign: unknown attribute sign",
        ),
        (
            "```python\nfrom django_belay import client\nclient.signal(1, 'go', load=2)\n```",
            "client.signal(1, 'go', load=2): got an unexpected keyword argument 'load'",
        ),
        ("```python\nctx.wait('go')\n```", "ctx.wait: unknown attribute wait"),
        ("```python\nctx.sleep(60)\n```", "ctx.sleep(60): missing a required argument: 'seconds'"),
        ("```python\nhandle.status\nhandle.stop()\n```", "handle.stop: unknown attribute stop"),
        (
            "```python\nfrom django_belay import job\n@job(tries=3)\ndef a(): ...\n```",
            "job() does not accept tries",
        ),
        (
            "```python\nfrom django_belay import step\n@step(queue='a')\ndef a(): ...\n```",
            "does not accept queue",
        ),
        (
            "```python\nfrom django_belay import bulk\nbulk.where(state='failed')\n```",
            "does not accept state",
        ),
        ("```python\nsend.using(tries=3)\n```", "using() does not accept tries"),
        ("```python\nsend.using(expires=60)\n```", "using() does not accept expires"),
        ("```python\nBELAY['QUEUE'] = 3\n```", "QUEUE"),
        ("```python\nBELAY = {'ALERTS': True}\n```", "discards earlier values of QUEUES, CRONS"),
        ("```python\nBELAY['QUEUES'] = {'mail': 2}\n```", "discards earlier values of QUEUES"),
        ("```python\nBELAY['META'] += ['shop.meta']\n```", "'META' is not in the base settings"),
        ("```console\n$ manage.py belay_queue stop ai\n```", "invalid choice: 'stop'"),
        ("```sh\nls | xargs python manage.py belay_replay --fast\n```", "unrecognized arguments: --fast"),
    ],
)
def test_invalid_code_example_is_detected(tmp_path: Path, block: str, error: str) -> None:
    page = tmp_path / "page.md"
    page.write_text(f"# Page\n\n{block}\n", encoding="utf-8")
    errors = examples.find_errors(page)
    assert len(errors) == 1
    assert error in errors[0]


# The internals name private functions, and the upgrade guide names what was removed.
GUIDES = [page for page in PAGES if page.parent.name != "internals" and not page.name.startswith("upgrading")]


@pytest.mark.parametrize("page", GUIDES, ids=lambda page: page.stem)
def test_options_in_prose_exist(page: Path) -> None:
    assert inline_code.find_errors(page) == [], "If the name isn't ours, list it in inline_code.py."


@pytest.mark.parametrize(
    ("valid", "invalid", "error"),
    [
        ("using(deadline=...)", "using(expires=...)", "using() does not accept expires"),
        ("send.using(queue=…)", "send.using(backend=…)", "using() does not accept backend"),
        ("@job(expires=...)", "@job(undo=...)", "job() does not accept undo"),
        ("@step(undo=...)", "@step(deadline=...)", "step() does not accept deadline"),
        ("cancel(join=True)", "cancel(wait=True)", "cancel() does not accept wait"),
        ("await acancel(join=True)", "await acancel(wait=True)", "acancel() does not accept wait"),
        ("handle.cancel(join=True)", "bulk.cancel(join=True)", "cancel() does not accept join"),
        ("get_job(1).retry(confirm=True)", "get_job(1).retry(force=True)", "retry() does not accept force"),
        ("Unique(within=60)", "Serial(within=60)", "Serial() does not accept within"),
        ("if ctx.attempt > 1:", "if ctx.attempts > 1:", "unknown attribute attempts"),
        ("undo_unfinished=True", "undo_failed=True", "nothing accepts undo_failed"),
        ("--dry-run", "--dry", "unknown flag --dry"),
        ("--format ids", "--format csv", "--format does not accept csv"),
        ("belay_jobs fork 1 --force", "belay_jobs retry 1 --force", "unknown flag --force"),
        ("manage.py belay_queue pause", "manage.py belay_queue stop", "unknown subcommand stop"),
        ("belay_worker --once", "belay_work --once", "unknown command belay_work"),
        ("SIGNAL_TTL", "STRICT_STEPS", "unknown setting STRICT_STEPS"),
        ('BELAY["QUEUES"]', 'BELAY["QUEUE"]', "unknown setting QUEUE"),
        ('BELAY["QUEUES"]["mail"]["rate"]', 'BELAY["QUEUES"]["mail"]["rates"]', "unknown setting rates"),
        ('BELAY["CELERY"]["TASKS"]', 'BELAY["CELERY"]["JOBS"]', "unknown setting JOBS"),
    ],
)
def test_invalid_option_in_prose_is_detected(tmp_path: Path, valid: str, invalid: str, error: str) -> None:
    page = tmp_path / "page.md"
    page.write_text(f"```text\n`{invalid}`\n```\nUse `{valid}`,\nnot `{invalid}`.\n", encoding="utf-8")
    assert inline_code.find_errors(page) == [f"page.md:5: `{invalid.replace('…', '...')}`: {error}"]


@pytest.mark.parametrize("name", ["limits", "retention"])
def test_files_in_a_map_exist(name: str) -> None:
    files = [path.as_posix() for folder in ("django_belay", "tests") for path in (ROOT / folder).rglob("*.*")]
    named = re.findall(
        r"`([\w/]+\.(?:py|sql))`", (DOCS / "internals" / f"{name}.md").read_text(encoding="utf-8")
    )
    assert [one for one in named if not any(file.endswith(f"/{one}") for file in files)] == []


@pytest.mark.release
def test_tutorial_runs_as_written(tmp_path: Path) -> None:
    tutorial = Tutorial(tmp_path, {**os.environ, "PYTHONUNBUFFERED": "1"})
    try:
        check_tutorials(tutorial)
        check_that_the_test_finds_each_mistake(tutorial)
    finally:
        stop_owner(tmp_path / "db.sqlite3.belay")


def check_that_the_test_finds_each_mistake(tutorial: Tutorial) -> None:
    """Replace each correction in the replay tutorial with the mistake before it."""
    code = [block for block in blocks(DOCS / "tutorial" / "replay.md") if block.language == "python"]
    pairs = [(mistake, cure) for mistake, cure in pairwise(code) if not mistake.title]
    jobs = tutorial.folder / "orders" / "jobs.py"
    correct = jobs.read_text(encoding="utf-8")
    for (mistake, cure), name in zip(pairs, ["take_payment", "upload", "check_address"], strict=True):
        jobs.write_text(correct.replace(cure.text, mistake.text), encoding="utf-8")
        with pytest.raises(AssertionError, match=f"(StepMismatch|ReplayDiverged): .*{name}"):
            tutorial.follow(Block(language="sh", title="", at="", text="python manage.py test orders"))


def test_tutorial_runner_detects_wrong_output(tmp_path: Path) -> None:
    tutorial = Tutorial(tmp_path, dict(os.environ))
    tutorial.follow(Block(language="sh", title="", at="", text="python -c 'print(1)'"))
    with pytest.raises(AssertionError, match="2"):
        tutorial.follow(Block(language="text", title="", at="", text="2"))


def test_expected_lines_must_match_in_order() -> None:
    assert matches("a\n…\nc", "x\na\nb\nc\n")
    assert not matches("a\nc", "c\na\n")


def test_version_is_available_without_importing_django_db() -> None:
    code = "import django_belay, sys; assert django_belay.__version__; assert 'django.db' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True, cwd=ROOT)
