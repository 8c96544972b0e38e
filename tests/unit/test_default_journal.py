"""The storage and the system checks of a SQLite project."""

import pytest
from django.db import ConnectionHandler

from django_belay import checks, conf
from django_belay.conf import _default_journal
from django_belay.storage.journal.files import filesystem


@pytest.fixture
def database(monkeypatch, settings, tmp_path):
    """Make the default database SQLite, and return its settings."""
    entry = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "db.sqlite3"}
    handler = ConnectionHandler({"default": entry})
    for module in (_default_journal, checks):
        monkeypatch.setattr(module, "connections", handler)
    settings.BELAY = {}
    return handler.settings["default"]


def ids(check=checks.check_belay):
    return {message.id.removeprefix("belay.") for message in check()}


@pytest.mark.parametrize(
    ("name", "directory"),
    [
        ("/data/shop.db", "/data/shop.db.belay"),
        ("file:/data/my%20shop.db?cache=private", "/data/my shop.db.belay"),
        (":memory:", "/project/memory.belay"),
        ("file:memorydb_default?mode=memory&cache=shared", "/project/memory.belay"),
    ],
)
def test_directory_is_next_to_the_database(database, settings, name, directory):
    settings.BASE_DIR = "/project"
    database["NAME"] = name
    assert conf.get().journal.directory == directory


@pytest.mark.parametrize("storage", [{"BACKEND": conf.POSTGRES}, {"OPTIONS": {"database": "jobs"}}])
def test_explicit_storage_disables_the_default(database, storage):
    assert conf.read({"STORAGE": storage})[0].backend == conf.POSTGRES


@pytest.mark.parametrize(
    ("kind", "durability", "is_durable"),
    [
        ("ext4", "sync", True),
        ("overlay", "sync", False),
        ("unknown", "sync", False),
        ("tmpfs", "write", False),
    ],
)
def test_only_the_deploy_check_reports_the_file_system(
    database, monkeypatch, settings, kind, durability, is_durable
):
    monkeypatch.setattr(filesystem, "get_filesystem_type", lambda directory: kind)
    monkeypatch.setattr(filesystem, "TEMP_DIRECTORIES", ())
    journal = conf.get().journal
    assert journal.durability == durability
    assert ids().isdisjoint({"E021", "W006", "W016"})
    assert ("W016" not in ids(checks.check_belay_deployment)) == is_durable

    settings.BELAY = {"STORAGE": {"BACKEND": conf.JOURNAL, "OPTIONS": {"directory": journal.directory}}}
    assert ("E021" not in ids()) == is_durable


@pytest.mark.parametrize(
    ("mode", "warns"), [(None, True), ("DEFERRED", True), ("immediate", False), ("EXCLUSIVE", False)]
)
def test_deferred_transactions_are_reported(database, mode, warns):
    database["OPTIONS"]["transaction_mode"] = mode
    assert ("W015" in ids()) == warns
