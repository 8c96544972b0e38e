"""Jobs whose outcome depends on their connection's transaction mode. Each writes groups named after it."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from django.contrib.auth import get_user_model
from django.contrib.auth.models import Group
from django.db import (
    DatabaseError,
    IntegrityError,
    close_old_connections,
    connection,
    connections,
    transaction,
)

from django_belay import current_context, get_job, job, step

User = get_user_model()

#: The job, and its final state, result or error type, groups and events.
TABLE = []


def case(state="succeeded", value=None, groups="", events=(), **options):
    def register(function):
        declared = job(queue="work", **{"max_attempts": 1, **options})(function)
        TABLE.append((declared, (state, value, groups, list(events))))
        return declared

    return register


def name(letter):
    return f"{current_context().job.kind}:{letter}"


def create(letter):
    Group.objects.create(name=name(letter))


def own_groups():
    return Group.objects.filter(name__startswith=name("")).order_by("name")


def read():
    return "".join(group.name[-1] for group in own_groups())


def add_missing_permission():
    Group.permissions.through.objects.create(group=own_groups().first(), permission_id=10**8)


@contextmanager
def rolled_back():
    with suppress(ZeroDivisionError), transaction.atomic():
        yield
        raise ZeroDivisionError


create_step = step(name="create")(create)
create_atomically = step(name="create atomically", atomic=True)(create)


@case(groups="ab")
def skips_duplicates():
    for letter in "aab":
        with suppress(IntegrityError):
            create(letter)


@case(groups="ab")
def skips_duplicates_in_steps():
    for letter in "aab":
        with suppress(IntegrityError):
            create_step(letter)


@case(groups="ab")
def skips_duplicates_in_atomic_steps():
    for letter in "aab":
        with suppress(IntegrityError):
            create_atomically(letter)


@case(groups="ab")
async def skips_duplicates_asynchronously():
    for letter in "aab":
        with suppress(IntegrityError):
            await Group.objects.acreate(name=name(letter))


@case(groups="ac")
def skips_a_failed_bulk_insert():
    create("a")
    with suppress(IntegrityError):
        Group.objects.bulk_create([Group(name=name(letter)) for letter in "ba"], batch_size=1)
    create("c")


@case(value="refused", groups="ab")
def catches_a_missing_foreign_key():
    create("a")
    try:
        add_missing_permission()
    except IntegrityError:
        create("b")
        return "refused"


@case(value="refused", groups="a")
def catches_a_delete_of_a_referenced_row():
    create("a")
    User.objects.create(username=name("a")).groups.add(own_groups().get())
    try:
        with connection.cursor() as cursor:
            cursor.execute("DELETE FROM auth_group WHERE name = %s", [name("a")])
    except IntegrityError:
        return "refused"


@case(groups="abcd")
def writes_while_it_reads_returned_rows():
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO auth_group (name) VALUES (%s), (%s) RETURNING id", [name("a"), name("b")])
        for _, letter in zip(cursor, "cd", strict=True):
            with suppress(IntegrityError):
                create("a")
            create(letter)
    with rolled_back():
        create("e")


@case(value=["inside", "refused"], groups="a")
def catches_a_missing_foreign_key_at_the_commit():
    create("a")
    seen = []
    try:
        with transaction.atomic():
            add_missing_permission()
            create("b")
            transaction.on_commit(lambda: seen.append("committed"))
            seen.append("inside")
    except IntegrityError:
        seen.append("refused")
    return seen


@case(groups="ab")
def catches_invalid_sql():
    create("a")
    with suppress(DatabaseError), connection.cursor() as cursor:
        cursor.execute("SELECT * FROM no_such_table")
    create("b")


@case("failed", "IntegrityError", "a")
def keeps_its_writes_when_a_query_fails():
    create("a")
    create("a")


@case("failed", "TransactionManagementError", "a")
def continues_in_a_broken_block():
    create("a")
    with transaction.atomic():
        create("b")
        with suppress(IntegrityError):
            create("a")
        create("c")


@case(groups="ab")
def closes_its_connection():
    create("a")
    connection.close()
    connections.close_all()
    close_old_connections()
    create("b")


@case(groups="ac")
def closes_its_connection_in_a_block():
    create("a")
    with transaction.atomic():
        create("b")
        connection.close()
    create("c")


@case(groups="ace")
def nests_blocks():
    with transaction.atomic(durable=True):
        create("a")
        with rolled_back():
            create("b")
        create("c")
    with rolled_back(), transaction.atomic():
        create("d")
    create("e")


@case(value=["at once", "in the block", "committed", "after"])
def runs_commit_callbacks():
    seen = []
    transaction.on_commit(lambda: seen.append("at once"))
    with rolled_back():
        transaction.on_commit(lambda: seen.append("rolled back"))
    with transaction.atomic():
        transaction.on_commit(lambda: seen.append("committed"))
        seen.append("in the block")
    return [*seen, "after"]


@case(groups="a")
def manages_transactions_and_leaves_one_open():
    transaction.set_autocommit(False)
    create("a")
    transaction.commit()
    create("b")
    transaction.rollback()
    create("c")


@case(groups="ac")
def manages_transactions_in_sql():
    with connection.cursor() as cursor:
        for letter, command in [("a", "COMMIT TRANSACTION"), ("b", "rollback;")]:
            cursor.execute("BEGIN")
            create(letter)
            cursor.execute(command)
        with transaction.atomic():
            if connection.vendor == "postgresql":
                cursor.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            create("c")


@case(groups="abc")
def ends_transactions_that_are_not_open():
    create("a")
    transaction.rollback()
    connection.cursor().execute("BEGIN")
    create("b")
    connection.commit()
    create("c")


@case(value=[True, False, True])
def sees_autocommit_mode():
    return [
        transaction.get_autocommit(),
        connection.in_atomic_block,
        connection.features.supports_transactions,
    ]


@case("failed", "TransactionManagementError")
def sets_rollback_outside_a_block():
    transaction.set_rollback(True)


@case(value="a", groups="a")
def locks_rows_in_a_block():
    create("a")
    with transaction.atomic():
        return own_groups().select_for_update().get().name[-1]


@case(value="abc", groups="abc")
def fails_queries_while_it_iterates():
    for letter in "abc":
        create(letter)
    seen = ""
    for group in own_groups().iterator(chunk_size=1):
        with suppress(IntegrityError):
            create("a")
        seen += group.name[-1]
    return seen


@case(value="ab", groups="ab", max_attempts=2, backoff=[0])
def retries_after_a_failed_query(ctx):
    create_step("a")
    if ctx.attempt == 1:
        create("a")
    create_step("b")
    return read()


@case(value="timed out", groups="abc")
def times_out_among_queries():
    @step(name="query", timeout=0.1)
    def query():
        rows = own_groups().iterator(chunk_size=1)
        next(rows)
        while read():
            time.sleep(0)

    create("a")
    create("b")
    try:
        query()
    except TimeoutError:
        create("c")
        return "timed out"


@case(value=[0, 2, 4, 6])
def calls_steps_in_threads():
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(step(name="double")(lambda number: 2 * number), range(4)))


@job(queue="work")
def double(number: int) -> int:
    return 2 * number


@case(value=[2, "gone"])
def enqueues_in_blocks(ctx):
    def enqueue():
        with rolled_back():
            double.using(unique=name("gone")).enqueue(0)
        with transaction.atomic():
            kept = double.enqueue(1)
        return kept.id, "kept" if double.using(unique=name("gone")).enqueue(0).duplicate else "gone"

    job_id, other = ctx.step("enqueue", enqueue)
    return [get_job(job_id).result(), other]


@case("failed", "ConfigurationError")
def blocks_for_an_uncommitted_job():
    with transaction.atomic():
        return double.enqueue(1).result(timeout=30)


@case(value=6)
async def blocks_for_a_result():
    return await (await double.aenqueue(3)).aresult()


@case(value=4, events=["started"])
def emits_in_a_failed_block(ctx):
    with rolled_back():
        ctx.step("announce", ctx.emit, "started")
    ctx.spawn("child", double, {"number": 2})
    return ctx.wait_children()[0]


@case(value=[2, 4], groups="a")
def waits_for_children_in_a_block(ctx):
    ctx.spawn_many("doubles", double, [{"number": 1}, {"number": 2}])
    with transaction.atomic():
        create("a")
        return ctx.wait_children("doubles")
