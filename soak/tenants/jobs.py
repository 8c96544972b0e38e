"""The importers, the jobs with one call and the unrelated job. Each logs its runs, including replays."""

from __future__ import annotations

import asyncio
import json
import socket
import time
from typing import Any

from django.conf import settings

from django_belay import AsyncJobContext, JobContext, job, step
from django_belay.exceptions import RetryAfter
from soak.tenants.records import Run, append

ADDRESS = ("127.0.0.1", settings.SOAK_API_PORT)
REQUEST = b"GET /%d/%d HTTP/1.0\r\n\r\n"

if settings.SOAK_OPTIONS.unlimited:
    api_step = step
elif settings.SOAK_OPTIONS.per_key:
    api_step = step(rate="api", rate_key="tenant")
else:
    api_step = step(rate="api")


class ApiUnavailable(Exception):
    pass


def parse(response: bytes) -> dict[str, Any]:
    head, _, body = response.decode().partition("\r\n\r\n")
    status_line, *headers = head.splitlines()
    status = int(status_line.split()[1])
    if status == 429:
        raise RetryAfter(dict(header.split(": ") for header in headers)["Retry-After"])
    if status == 503:
        raise ApiUnavailable
    return json.loads(body)


def log_run(ctx: JobContext | AsyncJobContext) -> None:
    row = ctx.job
    ready_at = row.ready_at.timestamp() if row.ready_at else 0
    append(settings.SOAK_DIRECTORY, Run(time.time(), row.id, ready_at, len(row.errors)))


def request_page(tenant: int, page: int) -> dict[str, Any]:
    with socket.create_connection(ADDRESS, timeout=30) as connection, connection.makefile("rb") as reader:
        connection.sendall(REQUEST % (tenant, page))
        return parse(reader.read())


async def arequest_page(tenant: int, page: int) -> dict[str, Any]:
    reader, writer = await asyncio.open_connection(*ADDRESS)
    try:
        writer.write(REQUEST % (tenant, page))
        return parse(await reader.read())
    finally:
        writer.close()


fetch_page, afetch_page = api_step(request_page), api_step(arequest_page)


@job
def import_pages(ctx: JobContext, tenant: int) -> list[list[int]]:
    log_run(ctx)
    items: list[list[int]] = []
    while True:
        page = fetch_page(tenant, len(items) + 1)
        items.append(page["item"])
        if page["is_last"]:
            return items


@job
async def aimport_pages(ctx: AsyncJobContext, tenant: int) -> list[list[int]]:
    log_run(ctx)
    items: list[list[int]] = []
    while True:
        page = await afetch_page(tenant, len(items) + 1)
        items.append(page["item"])
        if page["is_last"]:
            return items


@job
def call_once(ctx: JobContext, tenant: int, number: int) -> None:
    log_run(ctx)
    fetch_page(tenant, number)


@job
async def acall_once(ctx: AsyncJobContext, tenant: int, number: int) -> None:
    log_run(ctx)
    await afetch_page(tenant, number)


@job
def unrelated(ctx: JobContext) -> None:
    log_run(ctx)
