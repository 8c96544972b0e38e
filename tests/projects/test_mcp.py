"""``belay_mcp`` as a subprocess of the official client."""

import asyncio
import json
import sys

from mcp import Client, StdioServerParameters

SETTINGS = 'INSTALLED_APPS += ["django.contrib.auth", "django.contrib.contenttypes"]'
JOBS = """
    @job(max_attempts=1)
    def send():
        raise KeyError("email")
"""
SET_UP = """
    from django.contrib.auth.models import User
    from django_belay.testing import drain
    User.objects.create_superuser("assistant")
    send.enqueue()
    drain()
"""


def test_server_is_read_only_by_default(project):
    project.create(JOBS, SETTINGS)
    project.python(SET_UP)
    server = StdioServerParameters(
        command=sys.executable,
        args=["manage.py", "belay_mcp", "--user", "assistant"],
        cwd=project.path,
        env=project.environment,
    )

    async def talk():
        async with Client(server) as session:
            return (await session.list_tools()).tools, await session.call_tool("list_failures", {})

    tools, result = asyncio.run(talk())
    assert {tool.name for tool in tools} == {
        "get_stats",
        "list_failures",
        "list_jobs",
        "get_job",
        "get_workflow",
    }
    [group] = json.loads(result.content[0].text)["groups"]
    assert (group["kind"], group["exception"], group["failed"]) == ("shop.send", "KeyError", 1)
