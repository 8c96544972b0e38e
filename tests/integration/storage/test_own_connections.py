"""The worker's pool and the LISTEN connection are set up like Django's connections."""

import uuid
from contextlib import closing, contextmanager

import psycopg
import pytest
from django.db import connection, connections
from django.db.backends.postgresql.base import DatabaseWrapper
from django.db.backends.signals import connection_created
from psycopg.conninfo import make_conninfo

from django_belay.db import postgres, storage_for_client
from django_belay.testing.embedded import start_cluster
from tests.integration.workers import eventually

pytestmark = [pytest.mark.django_db, pytest.mark.postgres]


@contextmanager
def pool():
    with closing(postgres.worker_session(pool_size=1)) as session:

        def reconnect():
            with session.borrow() as opened:
                return opened

        yield reconnect


@contextmanager
def listener():
    with closing(postgres.storage_for_worker()) as storage:
        listening = storage.listener()

    def reconnect():
        eventually(lambda: listening.wait(0.1) is None)
        return listening._connection

    try:
        yield reconnect
    finally:
        listening.close()
        listening.wait(0)


@pytest.fixture(params=[pool, listener])
def connect(request):
    """A function that returns the connection of the pool or listener, replacing a closed one."""
    with request.param() as reconnect:
        yield reconnect


@pytest.fixture
def database(monkeypatch):
    """The database's settings. Changes do not affect the test's own connection."""
    settings = {**connection.settings_dict, "OPTIONS": dict(connection.settings_dict["OPTIONS"])}
    monkeypatch.setitem(connections.settings, "default", settings)
    return settings


@pytest.fixture
def role(postgres_server):
    name = f"belay {uuid.uuid4().hex[:8]}"
    with psycopg.connect(postgres_server.dsn, autocommit=True) as admin:
        admin.execute(f"""CREATE ROLE "{name}" LOGIN PASSWORD 'new'""")
        yield name
        admin.execute(f'DROP ROLE "{name}"')


def show(opened, name):
    return opened.execute("SELECT current_setting(%s, true)", [name]).fetchone()[0]


@pytest.mark.parametrize("method", ["get_connection_params", "get_new_connection"])
def test_reconnecting_uses_current_credentials(role, connect, monkeypatch, method):
    login, original = {}, getattr(DatabaseWrapper, method)
    overrides = {
        "get_connection_params": lambda self: original(self) | login,
        "get_new_connection": lambda self, params: original(self, params | login),
    }
    monkeypatch.setattr(DatabaseWrapper, method, overrides[method])
    connect().close()
    login.update(user=role, password="new")
    assert connect().info.user == role


@pytest.mark.parametrize("source", ["connection_class", "conninfo", "callable"])
def test_credentials_may_come_from_djangos_pool(role, connect, database, source):
    login = {"user": role, "password": "new", "connect_timeout": 23}

    class WithToken(psycopg.Connection):
        @classmethod
        def connect(cls, conninfo="", **params):
            return super().connect(conninfo, **login, **params)

    pools = {
        "connection_class": {"connection_class": WithToken},
        "conninfo": {"conninfo": make_conninfo(**login)},
        "callable": {"conninfo": lambda: make_conninfo(**login)},
    }
    database.update(USER="", PASSWORD="", OPTIONS={"pool": pools[source]})
    opened = connect()
    params = opened.info.get_parameters()
    assert (opened.info.user, params["connect_timeout"], params["keepalives_idle"]) == (role, "23", "10")
    assert show(opened, "application_name").startswith("belay")
    opened.close()
    login["connect_timeout"] = 24  # Like a token, it is read for each connection.
    assert connect().info.get_parameters()["connect_timeout"] == ("23" if source == "conninfo" else "24")
    assert not DatabaseWrapper._connection_pools


def test_receivers_configure_the_new_connection_only(connect):
    def receiver(**kwargs):
        kwargs["connection"].cursor().execute("SET search_path = app")
        connection.cursor().execute("SET work_mem = '7MB'")

    before = connections["default"]
    connection_created.connect(receiver)
    try:
        opened = connect()
    finally:
        connection_created.disconnect(receiver)
    assert (show(opened, "search_path"), show(opened, "work_mem")) == ("app", "7MB")
    assert connections["default"] is before
    assert show(before.connection, "work_mem") != "7MB"


def test_failed_setup_is_closed_and_retried(connect):
    attempts = []

    def receiver(connection, **kwargs):
        attempts.append(connection.connection)
        if len(attempts) == 1:
            raise RuntimeError("The secrets manager is unavailable.")

    connection_created.connect(receiver)
    try:
        connect()
    finally:
        connection_created.disconnect(receiver)
    assert [attempt.closed for attempt in attempts] == [True, False]


def test_role_and_environment_both_apply(role, connect, database, monkeypatch):
    database["OPTIONS"]["assume_role"] = role
    monkeypatch.setenv("PGOPTIONS", "-c work_mem=7MB")
    monkeypatch.setenv("PGAPPNAME", "shop")
    monkeypatch.setenv("PGCONNECT_TIMEOUT", "23")
    opened = connect()
    assert [show(opened, name) for name in ("role", "work_mem", "application_name")] == [role, "7MB", "shop"]
    assert opened.info.get_parameters()["connect_timeout"] == "23"


def test_service_file_applies(connect, database, monkeypatch, tmp_path):
    file = tmp_path / "services"
    file.write_text(f"[shop]\ndbname={database['NAME']}\napplication_name=shop\noptions=-c work_mem=7MB\n")
    monkeypatch.setenv("PGSERVICEFILE", str(file))
    database["NAME"], database["OPTIONS"]["service"] = "", "shop"
    opened = connect()
    assert opened.info.dbname == connection.settings_dict["NAME"]
    assert (show(opened, "application_name"), show(opened, "work_mem")) == ("shop", "7MB")


def test_pool_and_transaction_options_do_not_apply(connect, database):
    database["AUTOCOMMIT"] = False
    database["OPTIONS"].update(pool=True, isolation_level=psycopg.IsolationLevel.SERIALIZABLE)
    opened = connect()
    assert not DatabaseWrapper._connection_pools
    assert opened.autocommit
    assert show(opened, "application_name").startswith("belay")
    with opened.transaction():
        assert show(opened, "transaction_isolation") == "read committed"


def test_listen_dsn_replaces_the_database(settings, postgres_server):
    dsn = make_conninfo(postgres_server.dsn, application_name="direct")
    settings.BELAY = {"STORAGE": {"OPTIONS": {"listen_dsn": dsn}}}
    with listener() as connect:
        assert show(connect(), "application_name") == "direct"


@pytest.mark.first_case
@pytest.mark.parametrize(
    "login",
    [
        {"PASSWORD": "current"},
        {"PASSWORD": "", "OPTIONS": {"pool": {"conninfo": "password=current port=6432"}}},
    ],
    ids=["settings", "pool"],
)
def test_listen_dsn_without_a_password_uses_the_databases(settings, database, request, login):
    cluster = start_cluster()
    request.addfinalizer(cluster.stop)
    with psycopg.connect(cluster.dsn) as admin:
        admin.execute("CREATE ROLE shop LOGIN PASSWORD 'current'")
    (cluster.data / "pg_hba.conf").write_text("local all all scram-sha-256\n")
    cluster.restart("fast")
    database.update(USER="shop", PORT="6432", **login)
    settings.BELAY = {"STORAGE": {"OPTIONS": {"listen_dsn": make_conninfo(cluster.dsn, user="shop")}}}
    with listener() as connect:
        assert connect().pgconn.used_password


def test_no_listener_without_notify(settings):
    settings.BELAY = {"NOTIFY": "off"}
    assert storage_for_client().storage.listener() is None
