"""The journal's decoding limits reach every command and process that reads the store."""

import json

import pytest

from django_belay.storage.journal.rpc.directory import JournalDirectory
from tests.behaviour.journal.read_budgets_helpers import WIDE, write_foreign_store


@pytest.mark.parametrize("storage", ["journal"])
def test_store_with_a_large_value_is_usable_once_the_option_is_raised(project):
    write_foreign_store(JournalDirectory(project.path / "journal"), WIDE)
    project.create(migrate=False)
    assert "increase max_value_nodes" in project.manage("belay_journal", "verify", check=False).stderr

    project.create(settings='BELAY["STORAGE"]["OPTIONS"]["max_value_nodes"] = 120_000', migrate=False)
    project.python("""
        from django.core.management import call_command

        for arguments in (
            "verify",
            "backup journal/store copy catalog --durability write",
            "salvage copy salvaged --durability write",
            "compact --retention infinity",
            "salvage --replace",
            "export jobs.jsonl",
        ):
            call_command("belay_journal", *arguments.split())
    """)
    assert json.dumps(WIDE, separators=(",", ":")) in (project.path / "jobs.jsonl").read_text()
    # This starts an owner, which builds the index that serves the ORM.
    code = """
        from django_belay.inspection.waiting import wait_for_index
        from django_belay.models import Job

        wait_for_index(60)
        print([len(job.input["value"]) for job in Job.objects.all()])
    """
    assert project.python(code) == str([len(WIDE)])  # The finished job has expired.
