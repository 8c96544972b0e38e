"""Correct everyday jobs, and the service that they call. See ``test_everyday_programs.py``."""

import asyncio
import csv
import io
from dataclasses import dataclass, field
from datetime import timedelta

import requests
from django.contrib.auth.models import Group
from django.core.mail import EmailMessage

from django_belay import step
from tests.project_kind import User

PROGRAMS = {}
STOCK = "item,count\ntea,3\njam,0\n"


class Service:
    """A remote service. It raises ``fault`` instead of accepting the request number ``faulty``."""

    def reset(self, fault=None, faulty=0):
        self.accepted, self.requests, self.fault, self.faulty = [], 0, fault, faulty

    def request(self, text):
        self.requests += 1
        if self.requests == self.faulty:
            raise self.fault()
        self.accepted.append(text)
        return text


service = Service()


def http_error(status=503):
    response = requests.Response()
    response.status_code = status
    return requests.HTTPError(response=response)


def program(*expected):
    """Register a job with the requests that it must make."""
    return lambda function: PROGRAMS.setdefault(function.__name__, (function, sorted(expected)))


@step
def send(text: str) -> str:
    return service.request(text)


@program("render", "upload", "done")
def export_that_marks_its_failure():
    try:
        send("render")
        send("upload")
    except Exception:
        send("failed")
        raise
    send("done")


@program("lock", "copy", "unlock")
def sync_under_a_lock():
    send("lock")
    try:
        send("copy")
    finally:
        send("unlock")


@program("book room", "book car")
def booking_with_compensations(ctx):
    for what in ("room", "car"):
        ctx.on_abort(send, "undo " + send(f"book {what}"))


@program("reserve", "release: declined")
def checkout_with_a_declined_card():
    @step(give_up_on=PermissionError)
    def charge() -> None:
        raise PermissionError("declined")

    send("reserve")
    try:
        charge()
    except PermissionError as error:
        send(f"release: {error}")


@program("create", "welcome")
def account_that_is_created_if_missing():
    @step
    def find() -> None:
        raise http_error(404)

    try:
        find()
    except requests.HTTPError as error:
        if error.response.status_code == 404:
            send("create")
    send("welcome")


@program("verified", "greet verified")
def instance_that_a_step_saves():
    @step
    def verify(user: User) -> None:
        user.last_name = service.request("verified")
        user.save()

    user = User.objects.get_or_create(username="ada")[0]
    verify(user)
    send(f"greet {user.last_name}")


@program("tea", "jam", "2 rows")
def import_that_consumes_its_rows():
    @step
    def store(row: dict) -> None:
        service.request(row.pop("item"))

    rows = list(csv.DictReader(io.StringIO(STOCK)))
    for row in rows:
        store(row)
    send(f"{len(rows)} rows")


@program(STOCK[:12], STOCK[12:])
def upload_in_parts():
    @step
    def upload(file) -> None:
        service.request(file.read(12))

    with io.StringIO(STOCK) as file:
        upload(file)
        upload(file)


@program("2 new", "2 in all")
def unsaved_instances_and_a_queryset():
    @step
    def create(groups: list[Group]) -> None:
        service.request(f"{len(groups)} new")
        Group.objects.bulk_create(groups)

    @step
    def report(groups) -> None:
        service.request(f"{len(groups)} in all")

    create([Group(name=name) for name in "ab"])
    report(Group.objects.exclude(name=""))


@program("a@example.com", "b@example.com")
def dated_mailing(ctx):
    @step
    def deliver(message: EmailMessage) -> None:
        service.request(message.to[0])

    for name in "ab":
        deliver(EmailMessage(f"News of {ctx.now()}", to=[f"{name}@example.com"]))
        ctx.sleep("pause", timedelta(days=1))


class Catalog:
    def __init__(self):
        self.session, self.prices = requests.Session(), {"tea": 3, "jam": 4}

    @step
    def push(self, item: str) -> None:
        service.request(f"{item} {self.prices[item]}")


@program("tea 3", "jam 4")
def methods_of_a_client():
    catalog = Catalog()
    for item in catalog.prices:
        catalog.push(item)


@dataclass
class Chat:
    turns: list[str] = field(default_factory=list)


@step
def answer(chat: Chat) -> Chat:
    chat.turns.append(service.request(f"turn {len(chat.turns)}"))
    return chat


@program("turn 0", "turn 1", "turn 0, turn 1")
def agent_that_returns_its_state():
    chat = Chat()
    while len(chat.turns) < 2:
        chat = answer(chat)
    send(", ".join(chat.turns))


@program("a", "b", "ab")
async def concurrent_requests():
    @step
    async def fetch(text: str) -> str:
        return service.request(text)

    await fetch("".join(await asyncio.gather(fetch("a"), fetch("b"))))
