# ruff: noqa: DJ001 - the wire contract defines which columns are nullable
"""Read-only models for the ``belay_*`` tables. Use the client API to make changes.

The models are unmanaged. ``migrate`` or ``belay_migrate`` creates the tables.
"""

from collections.abc import Sequence
from datetime import datetime, timedelta
from decimal import Decimal
from functools import partial
from typing import Any, ClassVar, Final, NoReturn, Self

from django.apps import apps
from django.db import IntegrityError, models
from django.db.models.functions import Cast
from django.db.models.lookups import Exact
from django.db.models.signals import pre_save
from django.dispatch import receiver
from django.utils.translation import gettext_lazy as _
from django.utils.translation import pgettext_lazy

from django_belay import client, conf
from django_belay._compat.django import (
    UncachedManager,
    UncachedQuerySet,
    is_setting_up,
    replace_internal_writes,
)
from django_belay.contract import envelope, error_entry
from django_belay.contract.job import JSON
from django_belay.contract.money import to_dollars
from django_belay.contract.names import is_reserved, parse_job_scope, sleep_step
from django_belay.contract.outcome import MISMATCH_SCOPE
from django_belay.contract.state import INCOMPLETE, TERMINAL
from django_belay.deferred import Deferred, EngineCallback
from django_belay.exceptions import ReadOnly
from django_belay.fields import EARLIEST, LATEST, InstantField, StoredJSONField, TextArrayField
from django_belay.handles import JobHandle
from django_belay.queries.last_error import HadWork, IsCleanup, IsUnresolved, LastError, LastErrorTime
from django_belay.queries.retrying import MayRetry, gave_up_condition, is_retrying_step
from django_belay.records.cleanup import can_dismiss
from django_belay.records.encrypted_data import reveal_result, reveal_step
from django_belay.records.step_history import plain_value
from django_belay.storage.base import Controlled


class ReadOnlyQuerySet(UncachedQuerySet):
    """A queryset whose write methods raise ``ReadOnly``."""

    def _reject_write(self, *_: Any, **__: Any) -> NoReturn:
        raise _read_only_error(self.model)

    create = get_or_create = update_or_create = update = delete = _reject_write
    bulk_create = bulk_update = _reject_write
    acreate = aget_or_create = aupdate_or_create = aupdate = adelete = _reject_write
    abulk_create = abulk_update = _reject_write

    _reject_write.alters_data = True  # type: ignore[attr-defined]

    @property
    def db(self) -> str:
        if is_setting_up():  # The ready() of an earlier app runs before ours.
            app_config: Any = apps.get_app_config("belay")
            app_config.install_router()
        return super().db

    def dates(self, field_name: str, *args: Any, **kwargs: Any) -> Any:
        """Return ``QuerySet.dates()``, ignoring timestamps outside the range of ``datetime``."""
        return super(ReadOnlyQuerySet, self._within_datetime_range(field_name)).dates(
            field_name, *args, **kwargs
        )

    def datetimes(self, field_name: str, *args: Any, **kwargs: Any) -> Any:
        """Return ``QuerySet.datetimes()``, ignoring timestamps outside the range of ``datetime``."""
        return super(ReadOnlyQuerySet, self._within_datetime_range(field_name)).datetimes(
            field_name, *args, **kwargs
        )

    def _within_datetime_range(self, field_name: str) -> ReadOnlyQuerySet:
        return self.filter(**{f"{field_name}__range": (EARLIEST, LATEST)})


replace_internal_writes(ReadOnlyQuerySet, ReadOnlyQuerySet._reject_write)


class _UncachedModel(models.Model):
    """Keeps query caches out of ``refresh_from_db()`` and foreign keys, which use the base manager.

    Subclasses inherit that manager but not this ``Meta``, so it is no part of their migrations.
    """

    _uncached: ClassVar[models.Manager[Any]] = UncachedManager()

    class Meta:
        abstract = True
        base_manager_name = "_uncached"


class ReadOnlyModel(_UncachedModel):
    """The base class for models that cannot be saved or deleted through the ORM."""

    write_instead: ClassVar[str] = "django_belay.client"

    objects: ClassVar[models.Manager[Any]] = models.Manager.from_queryset(ReadOnlyQuerySet)()

    class Meta:
        abstract = True
        managed = False
        default_permissions: ClassVar[Sequence[str]] = ()

    def save(self, *_: Any, **__: Any) -> NoReturn:
        """Raise ``ReadOnly``, because these models cannot be changed through the ORM."""
        raise _read_only_error(type(self))

    save_base = asave = delete = adelete = save


def _read_only_error(model: type[Any]) -> ReadOnly:
    return ReadOnly(f"{model.__name__} objects are read-only. Use {model.write_instead} instead.")


class JobState(models.TextChoices):
    """Job states and their display labels."""

    READY = "ready", pgettext_lazy("job state", "ready")
    RUNNING = "running", pgettext_lazy("job state", "running")
    AWAITING = "awaiting", pgettext_lazy("job state", "awaiting")
    HELD = "held", pgettext_lazy("job state", "held")
    PAUSED = "paused", pgettext_lazy("job state", "frozen")
    SUCCEEDED = "succeeded", pgettext_lazy("job state", "succeeded")
    FAILED = "failed", pgettext_lazy("job state", "failed")
    CANCELLED = "cancelled", pgettext_lazy("job state", "cancelled")


def recovered_condition() -> models.Q:
    """Return the condition for jobs that have finished a step or begun a sleep since their last error."""
    progress = Step.objects.filter(
        models.Q(name__startswith=sleep_step("")) | ~models.Q(name__startswith="$"),
        job=models.OuterRef("pk"),
        inserted_at__gt=LastErrorTime(models.OuterRef("errors")),
    )
    return models.Q(models.Exists(progress))


def unfrozen_condition(*, is_running: bool = False) -> models.Q:
    """Return the condition for jobs whose last error froze them, and that have not failed since.

    A freeze gives its attempt back, so the job's next attempt has the number of that error.
    """
    attempt = Cast("attempt", models.BigIntegerField())  # Adding to the column's type can overflow.
    number = Cast(attempt + (0 if is_running else 1), models.TextField())
    return models.Q(Exact(LastError("errors", part="attempt"), number))


def retrying_condition(now: datetime | None = None) -> models.Q:
    """Return the condition for jobs that are not yet due after a failed attempt of their own or of a step.

    The condition uses no index. To search all jobs, combine it with ``MayRetry``.
    """
    is_delayed = models.Q(state="ready", ready_at__gt=now or conf.clock().now())
    has_failed = models.Q(attempt__gt=0) & ~recovered_condition() & ~unfrozen_condition()
    # CASE tests the cheap conditions first, and keeps the planner from reading the index of all ready jobs.
    is_retrying = models.When(is_delayed & (has_failed | is_retrying_step()), then=True)
    return models.Q(models.Case(is_retrying, default=False))


#: The condition for cleanup jobs that were cancelled before they had done their work. They count as failures.
CANCELLED_CLEANUP: Final = models.Q(models.Q(state="cancelled"), IsCleanup("kind"), HadWork("errors"))
#: The condition for jobs that failed until a deadline cancelled them. They count as failures too.
GAVE_UP: Final = gave_up_condition()
UNRESOLVED_GAVE_UP: Final = models.Q(GAVE_UP, IsUnresolved("errors"))
UNRESOLVED_FAILURE: Final = models.Q(models.Q(state="failed"), IsUnresolved("errors"))
UNRESOLVED_CLEANUP: Final = models.Q(CANCELLED_CLEANUP, IsUnresolved("errors"))
#: The condition for failures that are neither dismissed nor expected.
UNRESOLVED: Final = UNRESOLVED_FAILURE | UNRESOLVED_CLEANUP | UNRESOLVED_GAVE_UP
#: Each of these has its own index, so a query with a limit should read them one by one.
UNRESOLVED_PARTS: Final = (UNRESOLVED_FAILURE, UNRESOLVED_CLEANUP, UNRESOLVED_GAVE_UP)


class JobQuerySet(ReadOnlyQuerySet):
    """Chainable filters for jobs."""

    def ready(self, now: datetime | None = None) -> JobQuerySet:
        """Return ready jobs that are due."""
        due = models.Q(ready_at__isnull=True) | models.Q(ready_at__lte=now or conf.clock().now())
        return self.filter(due, state="ready")

    def scheduled(self, now: datetime | None = None) -> JobQuerySet:
        """Return ready jobs that are not yet due because they are scheduled, backing off or snoozed."""
        return self.filter(state="ready", ready_at__gt=now or conf.clock().now())

    def retrying(self, now: datetime | None = None) -> JobQuerySet:
        """Return the scheduled jobs that are backing off after a failed attempt of their own or of a step."""
        return self.filter(MayRetry("pk"), retrying_condition(now))

    def running(self) -> JobQuerySet:
        """Return jobs that are leased to a worker."""
        return self.filter(state="running")

    def awaiting(self) -> JobQuerySet:
        """Return jobs that are waiting for a signal or for child jobs."""
        return self.filter(state="awaiting")

    def held(self) -> JobQuerySet:
        """Return the workflow members, debounced jobs and serial jobs that are waiting for other jobs."""
        return self.filter(state="held")

    def paused(self) -> JobQuerySet:
        """Return frozen jobs."""
        return self.filter(state="paused")

    def auto_frozen(self) -> Self:
        """Return the jobs that a worker froze, because of a mismatch with their step history or an error."""
        return self.filter(state="paused", await_scope__startswith=MISMATCH_SCOPE)

    def succeeded(self) -> JobQuerySet:
        """Return jobs that succeeded."""
        return self.filter(state="succeeded")

    def failed(self) -> JobQuerySet:
        """Return jobs that failed permanently."""
        return self.filter(state="failed")

    def unresolved(self) -> JobQuerySet:
        """Return the failures that are neither dismissed nor expected.

        They include cancelled cleanup jobs, and jobs that were retried until their deadline.
        """
        return self.filter(UNRESOLVED)

    def cancelled(self) -> JobQuerySet:
        """Return jobs that were cancelled."""
        return self.filter(state="cancelled")

    def incomplete(self) -> JobQuerySet:
        """Return jobs that have not finished."""
        return self.filter(state__in=sorted(INCOMPLETE))

    def finished(self) -> JobQuerySet:
        """Return jobs that succeeded, failed or were cancelled."""
        return self.filter(state__in=sorted(TERMINAL))

    def for_kind(self, *kinds: Any) -> JobQuerySet:
        """Return jobs of the given kinds, each a string or a job function."""
        return self.filter(kind__in=[getattr(kind, "kind", kind) for kind in kinds])

    def for_queue(self, *queues: str) -> JobQuerySet:
        """Return jobs in the given queues."""
        return self.filter(queue__in=queues)

    def in_workflow(self, workflow_id: str) -> JobQuerySet:
        """Return the jobs in a workflow."""
        return self.filter(workflow_id=workflow_id)

    def children_of(self, parent_id: int) -> JobQuerySet:
        """Return the direct children of a job."""
        return self.filter(parent_id=parent_id)

    def cancel_requested(self) -> JobQuerySet:
        """Return running jobs whose cancellation has been requested."""
        return self.running().filter(cancel_requested=True)


class Job(ReadOnlyModel):
    """A job, stored in ``belay_jobs``."""

    write_instead = "enqueue(), the job's retry(), cancel(), signal() and steer(), or django_belay.client"

    id = models.BigAutoField(primary_key=True)
    kind = models.TextField(_("kind"))
    queue = models.TextField(_("queue"))
    state = models.TextField(_("state"), choices=JobState.choices, default=JobState.READY)
    input = StoredJSONField(_("input"), default=dict)
    meta = StoredJSONField(_("meta"), default=dict)
    priority = models.IntegerField(_("priority"), default=0)
    attempt = models.IntegerField(_("attempt"), default=0)
    max_attempts = models.IntegerField(_("max attempts"), default=20)
    partition_key = models.TextField(_("partition key"), null=True)
    ready_at = InstantField(_("ready at"), null=True)
    lease_until = InstantField(_("lease expires at"), null=True)
    leased_by = models.TextField(_("leased by"), null=True)
    await_scope = models.TextField(_("awaited scope"), null=True)
    await_name = models.TextField(_("awaited signal"), null=True)
    workflow_id = models.TextField(_("workflow"), null=True)
    wf_name = models.TextField(_("name in workflow"), null=True)
    wf_deps = TextArrayField(_("workflow dependencies"), default=list)
    wf_ignore = TextArrayField(_("ignored outcomes"), default=list)
    cron_name = models.TextField(_("schedule"), null=True)
    cron_slot = InstantField(_("scheduled time"), null=True)
    unique_key = models.TextField(_("unique key"), null=True)
    unique_mode = models.TextField(_("unique mode"), null=True)
    parent = models.ForeignKey(
        "self",
        models.DO_NOTHING,
        verbose_name=_("parent"),
        null=True,
        db_constraint=False,
        db_index=False,
        related_name="children",
    )
    budget_usd_micros = models.BigIntegerField(_("budget (micro-dollars)"), null=True)
    budget_tokens = models.BigIntegerField(_("budget (tokens)"), null=True)
    spent_usd_micros = models.BigIntegerField(_("spent (micro-dollars)"), default=0)
    spent_tokens = models.BigIntegerField(_("spent (tokens)"), default=0)
    result = models.BinaryField(_("result"), null=True)
    errors = StoredJSONField(_("errors"), default=list)
    cancel_requested = models.BooleanField(_("cancellation requested"), default=False)
    inserted_at = InstantField(_("inserted at"))
    started_at = InstantField(_("started at"), null=True)
    finished_at = InstantField(_("finished at"), null=True)

    objects: ClassVar[models.Manager[Job]] = models.Manager.from_queryset(JobQuerySet)()

    class Meta(ReadOnlyModel.Meta):
        db_table = "belay_jobs"
        ordering = ["-id"]
        verbose_name = _("job")
        verbose_name_plural = _("jobs")
        default_permissions = ("view",)
        permissions = [
            ("view_job_payload", "Can view inputs, results and step values of jobs"),
            ("retry_job", "Can retry jobs"),
            ("cancel_job", "Can cancel jobs"),
            ("signal_job", "Can send signals to jobs"),
            ("steer_job", "Can steer jobs"),
            ("reschedule_job", "Can reschedule jobs"),
            ("move_job", "Can move jobs to another queue or priority"),
            ("freeze_job", "Can freeze and unfreeze jobs"),
            ("replay_job", "Can replay jobs"),
            ("erase_payload", "Can erase payloads of jobs"),
            ("dismiss_job", "Can dismiss failed jobs"),
            ("enqueue_job", "Can run jobs by hand"),
        ]

    def __str__(self) -> str:
        return f"{self.kind} {self.pk}"

    @property
    def handle(self) -> JobHandle:
        """A ``JobHandle`` for this job."""
        return JobHandle(self.pk, state=self.state)  # type: ignore[arg-type]

    @property
    def decoded_result(self) -> JSON:
        """The decoded result, or an ``Opaque`` if it cannot be represented as JSON."""
        return reveal_result(self.result, conf.get().encryption_keys)

    @property
    def is_finished(self) -> bool:
        """Whether the job has succeeded, failed or been cancelled."""
        return self.state in TERMINAL

    @property
    def is_dismissed(self) -> bool:
        """Whether an operator has dismissed the job's failure, or a cancellation that counts as one."""
        return can_dismiss(self) and error_entry.is_dismissed(self.errors)

    @property
    def budget_usd(self) -> Decimal | None:
        """The budget in dollars."""
        return None if self.budget_usd_micros is None else to_dollars(self.budget_usd_micros)

    @property
    def spent_usd(self) -> Decimal:
        """The total cost of the job's steps, in dollars."""
        return to_dollars(self.spent_usd_micros)

    def retry(
        self, *, after_compensations: bool = False, confirm: bool = False, join: bool = False
    ) -> Controlled | Deferred[Controlled]:
        """Run a failed or cancelled job again; see ``django_belay.client.retry()``."""
        return client.retry(self.pk, after_compensations=after_compensations, confirm=confirm, join=join)

    def cancel(
        self, reason: str = "", *, tree: bool = False, interrupt: bool = False, join: bool = False
    ) -> Controlled | Deferred[Controlled]:
        """Cancel the job; see ``django_belay.client.cancel()``."""
        return client.cancel(self.pk, reason=reason, tree=tree, interrupt=interrupt, join=join)

    def signal(
        self, name: str, payload: JSON = None, *, join: bool = False
    ) -> list[int] | Deferred[list[int]]:
        """Send a signal to the job; see ``django_belay.client.signal()``."""
        return client.signal(self.pk, name, payload, join=join)

    def steer(self, payload: JSON, *, join: bool = False) -> list[int] | Deferred[list[int]]:
        """Send a steering payload to the job; see ``django_belay.client.steer()``."""
        return client.steer(self.pk, payload, join=join)

    # Templates must not call these.
    retry.alters_data = True  # type: ignore[attr-defined]
    cancel.alters_data = True  # type: ignore[attr-defined]
    signal.alters_data = True  # type: ignore[attr-defined]
    steer.alters_data = True  # type: ignore[attr-defined]


class Overview(Job):
    """A proxy model that exists only to add the overview page to the admin."""

    class Meta:
        proxy = True
        verbose_name = _("overview")
        verbose_name_plural = _("overview")
        default_permissions = ()


class Failure(Job):
    """A proxy model that exists only to add the failures page to the admin."""

    class Meta:
        proxy = True
        verbose_name = _("failure")
        verbose_name_plural = _("failures")
        default_permissions = ()


class Approval(Job):
    """A proxy model that exists only to add the approvals page to the admin."""

    class Meta:
        proxy = True
        verbose_name = _("approval")
        verbose_name_plural = _("approvals")
        default_permissions = ()


class History(Job):
    """A proxy model that exists only to add the history page to the admin."""

    class Meta:
        proxy = True
        verbose_name = _("history")
        verbose_name_plural = _("history")
        default_permissions = ()


class WorkflowList(Job):
    """A proxy model that exists only to add the list of workflows and batches to the admin."""

    class Meta:
        proxy = True
        verbose_name = _("workflow")
        verbose_name_plural = _("workflows")
        default_permissions = ()


class Step(ReadOnlyModel):
    """A recorded step of a job, stored in ``belay_steps``."""

    write_instead = "ctx.step() in the job"

    pk = models.CompositePrimaryKey("job_id", "name")
    job = models.ForeignKey(
        Job,
        models.DO_NOTHING,
        verbose_name=_("job"),
        db_constraint=False,
        db_index=False,
        related_name="steps",
    )
    seq = models.IntegerField(_("sequence number"))
    name = models.TextField(_("name"))
    value = models.BinaryField(_("value"), null=True)
    usd_micros = models.BigIntegerField(_("cost (micro-dollars)"), default=0)
    tokens = models.BigIntegerField(_("tokens"), default=0)
    inserted_at = InstantField(_("inserted at"), null=True)

    class Meta(ReadOnlyModel.Meta):
        db_table = "belay_steps"
        ordering = ["job_id", "seq"]
        verbose_name = _("step")
        verbose_name_plural = _("steps")

    def __str__(self) -> str:
        return self.name

    @property
    def decoded_value(self) -> JSON:
        """The decoded value, or an ``Opaque`` if it cannot be represented as JSON."""
        value = reveal_step(self.name, self.value, conf.get().encryption_keys)
        return plain_value(self.name, envelope.decode_or_opaque(value))

    @property
    def usd(self) -> Decimal:
        """The cost in dollars."""
        return to_dollars(self.usd_micros)

    @property
    def is_reserved(self) -> bool:
        """Whether this is an internal step, whose name starts with ``$``."""
        return is_reserved(self.name)


class Event(ReadOnlyModel):
    """An event emitted by a job, stored in ``belay_events``."""

    write_instead = "ctx.emit() in the job"

    pk = models.CompositePrimaryKey("job_id", "seq")
    job = models.ForeignKey(
        Job,
        models.DO_NOTHING,
        verbose_name=_("job"),
        db_constraint=False,
        db_index=False,
        related_name="events",
    )
    seq = models.IntegerField(_("sequence number"))
    payload = StoredJSONField(_("payload"), null=True)
    inserted_at = InstantField(_("inserted at"), null=True)

    class Meta(ReadOnlyModel.Meta):
        db_table = "belay_events"
        ordering = ["job_id", "seq"]
        verbose_name = _("event")
        verbose_name_plural = _("events")

    def __str__(self) -> str:
        return f"{self.job_id}/{self.seq}"


class Signal(ReadOnlyModel):
    """The latest payload sent for a signal name in a scope, stored in ``belay_signals``."""

    write_instead = "django_belay.client.signal()"

    pk = models.CompositePrimaryKey("scope", "name")
    scope = models.TextField(_("scope"))
    name = models.TextField(_("name"))
    payload = StoredJSONField(_("payload"), null=True)
    inserted_at = InstantField(_("inserted at"), null=True)

    class Meta(ReadOnlyModel.Meta):
        db_table = "belay_signals"
        ordering = ["scope", "name"]
        verbose_name = _("signal")
        verbose_name_plural = _("signals")

    def __str__(self) -> str:
        return f"{self.scope} {self.name}"


class RateWindow(ReadOnlyModel):
    """The usage of a rate limit bucket in one time window, stored in ``belay_rate``."""

    write_instead = "ctx.debit() in the job"

    pk = models.CompositePrimaryKey("bucket", "window_start")
    bucket = models.TextField(_("bucket"))
    window_start = models.BigIntegerField(_("window start (Unix time)"))
    count = models.IntegerField(_("count"), default=0)

    class Meta(ReadOnlyModel.Meta):
        db_table = "belay_rate"
        ordering = ["bucket", "window_start"]
        verbose_name = _("rate window")
        verbose_name_plural = _("rate windows")

    def __str__(self) -> str:
        return f"{self.bucket}@{self.window_start}"


class Queue(ReadOnlyModel):
    """A queue's runtime options, stored in ``belay_queues``. They override settings."""

    write_instead = 'BELAY["QUEUES"] or django_belay.queues'

    name = models.TextField(_("name"), primary_key=True)
    opts = StoredJSONField(_("options"), default=dict)
    updated_at = InstantField(_("updated at"), null=True)

    class Meta(ReadOnlyModel.Meta):
        db_table = "belay_queues"
        ordering = ["name"]
        verbose_name = _("queue")
        verbose_name_plural = _("queues")
        default_permissions = ("view", "change")

    def __str__(self) -> str:
        return self.name


class Cron(ReadOnlyModel):
    """A runtime schedule, stored in ``belay_crons``. It overrides one with the same name in settings."""

    write_instead = 'BELAY["CRONS"] or django_belay.schedules'

    name = models.TextField(_("name"), primary_key=True)
    expression = models.TextField(_("expression"))
    worker = models.TextField(_("kind"))
    input = StoredJSONField(_("input"), default=dict)
    opts = StoredJSONField(_("options"), default=dict)
    paused = models.BooleanField(_("paused"), default=False)
    updated_at = InstantField(_("updated at"), null=True)

    class Meta(ReadOnlyModel.Meta):
        db_table = "belay_crons"
        ordering = ["name"]
        verbose_name = _("schedule")
        verbose_name_plural = _("schedules")
        default_permissions = ("view", "change")
        permissions = [("run_cron", "Can run schedules now")]

    def __str__(self) -> str:
        return self.name


class SchemaVersion(ReadOnlyModel):
    """An applied schema migration, stored in ``belay_meta``."""

    write_instead = "manage.py belay_migrate"

    version = models.IntegerField(_("version"), primary_key=True)
    contract_major = models.IntegerField(_("contract version"), default=1)

    class Meta(ReadOnlyModel.Meta):
        db_table = "belay_meta"
        ordering = ["version"]
        verbose_name = _("schema version")
        verbose_name_plural = _("schema versions")

    def __str__(self) -> str:
        return str(self.version)


@receiver(pre_save, sender=Job)
@receiver(pre_save, sender=Step)
@receiver(pre_save, sender=Event)
@receiver(pre_save, sender=Signal)
def _check_fixture_row(sender: Any, instance: Any, using: str, **_: Any) -> None:
    """Keep ``loaddata``, which bypasses ``save()``, from changing a job that did not come from its fixtures."""
    from django_belay.db.postgres import DjangoSession  # A project without PostgreSQL may have no libpq.

    if sender is Job:
        job_ids = [instance.pk, instance.parent_id]
    else:
        job_ids = [parse_job_scope(instance.scope) if sender is Signal else instance.job_id]
    session, is_stored = DjangoSession(using), _is_stored(instance, using)
    for job_id in filter(None, job_ids):
        is_loaded = job_id != instance.pk and session.run("is_uncommitted", {"id": job_id}) == [(True,)]
        if not (is_stored or is_loaded) and Job.objects.using(using).filter(pk=job_id).exists():
            raise IntegrityError(
                f"The database already has a job with the ID {job_id}, which is not from these fixtures. "
                'To load them without jobs, add "--exclude belay".'
            )
        # loaddata ends by resetting the sequence to the highest ID in the table, so that IDs would be reused.
        [(highest,)] = session.run("reserve_job_id", {"id": job_id})
        reserve = partial(session.run, "reserve_job_id", {"id": highest})
        EngineCallback(session.connection, reserve, reserve)


def _is_stored(row: Any, using: str) -> bool:
    """Return whether the database has this very row, rather than another with the same primary key."""
    stored, at = type(row).objects.using(using).filter(pk=row.pk), row.inserted_at
    if isinstance(row, Job):
        stored = stored.for_kind(row.kind)
    margin = timedelta(milliseconds=1)  # JSON fixtures have no microseconds.
    return at is not None and stored.filter(inserted_at__range=(at - margin, at + margin)).exists()
