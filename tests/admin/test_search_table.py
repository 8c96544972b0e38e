"""What each search finds, in the admin, with ``belay_jobs`` and through MCP."""

from __future__ import annotations

import asyncio
import html
import json
import re
from collections.abc import Callable
from io import StringIO
from typing import Any

import mcp
import pytest
from django.core.management import call_command
from django.test import Client
from django.urls import reverse

from django_belay.contract.outcome import Failed
from django_belay.inspection.waiting import wait_for_index
from django_belay.management.mcp_server import build_server
from tests.admin.changelist_helpers import ids, insert
from tests.integration.manual_worker import run
from tests.project_kind import User

pytestmark = pytest.mark.django_db(transaction=True)

URL = "https://example.org/a?id=7&lang=de"
PATH = r"C:\new\table.csv"
TIMEOUT = "Pool(host='example.net', port=443): Max retries exceeded"
LONG = " ".join(f"word{number}" for number in range(30))

INPUTS: dict[str, dict[str, Any]] = {
    "xl": {"größe": "XL", "maße": {"höhe": 2}},
    "xxl": {"größe": "XXL", "名前": "太郎"},
    "müller": {"name": "Müller", "city": "Αθήνας"},
    "jane": {"name": "Jane Doe"},
    "janet": {"name": "Jane Doe Jr", "note": "O'Brien"},
    "curly": {"note": "“a” isn’t b"},
    "a1": {"batch": "a", "n": 1},
    "a2": {"batch": "a", "n": 2.0},
    "b1": {"batch": "b, c", "n": "1"},
    "url": {"url": URL},
    "url2": {"url": "https://example.org/a?id=77"},
    "path": {"path": PATH},
    "folder": {"path": "D:\\my files\\", "then": "x"},
    "share": {"path": r"\\server\share"},
    "quote": {"text": 'say "hi"\nagain', "token": "YWJjZA=="},
    "max": {"order_id": 2**64 - 1},
    "below": {"order_id": 2**64 - 2},
    "2**63": {"order_id": 2**63},
    "nested": {"items": [3, "x y"], "order": {"z": 5, "id": 2**64 - 1}, "years": {"1999": 4}},
    "true": {"flag": True, "gone": None},
    "'true'": {"flag": "true", "sep": ","},
    "one": {"flag": 1, "glob": "[a-c]*?.(x|y)^$%_"},
    "ada": {"customer": "Ada"},
    "action": {"action": "refund", "status": 503},
    "dispatch": {"job": "shop.refund"},
}
ERRORS = {
    "timeout": TIMEOUT,
    "missing": f"No such file: {PATH!r}".replace("table", "other"),
    "adam": "Ungültig for customer=Adam",
    "long": LONG,
    "503": "GET /a?page=2&size=9 failed: status=503",
    "5030": "status=5030, http_status=503 (ratio=1.5, at=12:30, to=a@b.co.uk, user=Mörike)",
    "sentence": 'Gave up with status=503. Try [zone="eu west"] or\ncode=7: later',
}

#: Each search, and the jobs that it finds.
TABLE = {
    "größe=XL": "xl",
    "maße.höhe=2": "xl",
    "名前=太郎": "xxl",
    "MÜLLER": "müller",
    "müller": "müller",
    "ΑΘΉΝΑΣ": "müller",
    "UNGÜLTIG": "adam",
    "name=MÜLLER": "",
    '"größe": "XL"': "xl",
    '"größe":"XL"': "xl",
    'batch="a", n=1': "a1",
    'n=1, batch="a"': "a1",
    'batch="a",n=2': "a2",
    'batch="b, c"': "b1",
    "n=1": "a1 b1",
    "n=1.0": "a1",
    'n="1"': "b1",
    'name = "Jane Doe"': "jane",
    "name ='Jane Doe'": "jane",
    "name=“Jane Doe”": "jane",
    "name=„Jane Doe“": "jane",
    "name=‘Jane Doe’": "jane",
    "name=Jane": "",
    "“Doe Jr”": "janet",
    "“Jr Doe”": "",
    "O’Brien": "janet",
    "isn’t": "curly",
    "\u00a0name=Müller\u200b": "müller",
    URL: "url",
    f"url={URL}": "url",
    "example.org/a?id=7": "url",
    "example.org/a": "url url2",
    "YWJjZA==": "quote",
    PATH: "path",
    PATH.upper(): "path",
    f'"{PATH}"': "path",
    f"path={PATH}": "path",
    f'path="{PATH}"': "path",
    r"C:\new": "path missing",
    r"C:\\new\\table.csv": "path",
    r'path="D:\my files\" then="x"': "folder",
    r'"\\server\share"': "share",
    """'say "hi"'""": "quote",
    f"order_id={2**64 - 1}": "max",
    f"order_id={2**64 - 2}": "below",
    f"order_id={2**64 - 3}": "",
    f"order_id={2**63}": "2**63",
    f"order_id={2**63 + 1}": "",
    f"order_id={2**64}": "",
    f"order.id={2**64 - 1}": "nested",
    f"{2**64 - 1}": "max nested",
    'order={"z": 5, "id": 18446744073709551615}': "nested",
    'order={"z": 5, "id": 18446744073709551614}': "",
    'items=[3, "x y"], years={"1999": 4}': "nested",
    "items.0=3 years.1999=4": "nested",
    "order..id=1 order.=1": "",
    "flag=true": "true 'true'",
    'flag="true"': "'true'",
    "flag=1": "one",
    "gone=null": "true",
    r'gone="\u0000"': "",
    "sep=,": "'true'",
    "[a-c]*?.(x|y)^$%_": "one",
    "*": "one",
    "tenant=7": "meta",
    "app/name=web": "meta",
    f"OSError: {TIMEOUT}": "timeout",
    LONG: "long",
    "Σa\\’" * 500: "",
    "customer=Ada": "ada",
    "customer=": "",
    "for customer=Adam": "adam",
    "for customer=Ada": "",
    "shop.send customer=Ada": "ada",
    "refund": "refund action dispatch",
    "shop.refund": "refund dispatch",
    "refund status=503": "action",
    "status=503": "503 sentence action",
    "status = 503": "503 sentence action",
    "status=50": "",
    "STATUS=503": "",
    "http_status=503 ratio=1.5": "5030",
    "ratio=1": "",
    "at=12": "",
    "to=a@b.co": "",
    "user=M": "",
    "user=Mörike": "5030",
    "page=2 size=9": "503",
    "code=7 zone='eu west'": "sentence",
    "host=example.net, port=443": "timeout",
    "customer=Adam": "adam",
}


@pytest.fixture
def names() -> dict[int, str]:
    """The nickname of each job, by ID."""
    rows = {name: {"input": input} for name, input in INPUTS.items()}
    rows["meta"] = {"meta": {"tenant": 7, "app/name": "web"}}
    rows["refund"] = {"kind": "shop.refund"}
    rows |= {name: {"queue": "failing"} for name in ERRORS}
    job_ids = insert(*rows.values())
    for error in ERRORS.values():
        run(Failed(error={"type": "OSError", "error": error}), "failing")
    wait_for_index()
    return dict(zip(job_ids, rows, strict=True))


def get_rows(browser: Client, text: str) -> str:
    page = browser.get(reverse("admin:belay_job_changelist"), {"q": text}).content.decode()
    return page.partition('id="changelist-form"')[2]


def with_command(*arguments: str) -> list[list[int]]:
    def search(text: str) -> list[int]:
        out = StringIO()
        call_command("belay_jobs", *arguments, "--search", text, "--format", "json", stdout=out)
        return [job["id"] for job in json.loads(out.getvalue())["jobs"]]

    return list(map(search, TABLE))


async def with_mcp(username: str) -> list[list[int]]:
    async with mcp.Client(build_server(username, ())) as session:
        results = [await session.call_tool("list_jobs", {"search": text}) for text in TABLE]
    return [[job["id"] for job in json.loads(result.content[0].text)["jobs"]] for result in results]


@pytest.mark.release
@pytest.mark.parametrize(
    "interface",
    ["list", *(pytest.param(name, marks=pytest.mark.release) for name in ("admin", "action", "mcp"))],
)
def test_search_finds_what_was_pasted(
    names: dict[int, str], admin_client: Client, admin_user: User, interface: str
) -> None:
    interfaces: dict[str, Callable[[], list[list[int]]]] = {
        "admin": lambda: [ids(get_rows(admin_client, text)) for text in TABLE],
        "list": lambda: with_command("list"),
        "action": lambda: with_command("cancel", "--dry-run", "--state", "ready,failed"),
        "mcp": lambda: asyncio.run(with_mcp(admin_user.get_username())),
    }
    found = [sorted(names[job_id] for job_id in job_ids) for job_ids in interfaces[interface]()]
    assert dict(zip(TABLE, found, strict=True)) == {text: sorted(row.split()) for text, row in TABLE.items()}


@pytest.mark.release
def test_arguments_and_errors_in_the_list_find_their_job(names: dict[int, str], admin_client: Client) -> None:
    shown = {}
    for row in get_rows(admin_client, "").split("<tr>"):
        if match := re.search(r'class="belay-(?:arguments|error)"[^>]*>([^<]+)', row):
            shown[ids(row)[0]] = html.unescape(match[1])
    assert len(shown) == len(INPUTS) + len(ERRORS)
    assert {text: ids(get_rows(admin_client, text)) for text in shown.values()} == {
        text: [job_id] for job_id, text in shown.items()
    }
