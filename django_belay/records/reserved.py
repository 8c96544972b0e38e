"""Every reserved name that is stored, with its purpose and its lifetime.

Each constant is a record's name up to its first ``<placeholder>``. Code that treats a group of records alike
gets their names from ``select()``. The manual's list of stored records is generated from this module, and a test
checks that no other module and no SQL statement uses a name that is missing here.
"""

from collections.abc import Mapping
from enum import Enum, auto
from functools import cache, partial
from typing import Any, Final, NamedTuple

from django_belay.contract import encryption, names, outcome, uniqueness


class Lifetime(Enum):
    """What keeps a record from being pruned.

    A signal is also kept for ``SIGNAL_TTL`` after it is written, unless its lifetime is ``JOB``.
    """

    JOB = "Its job exists"
    UNFINISHED = "Its job is unfinished or can be retried"
    RECIPIENT = "A job that is unfinished or can be retried can receive it"
    TTL = "It is newer than `SIGNAL_TTL`"
    LINE = "No worker has removed it"
    LIMIT = "It counts toward a rate limit"
    QUEUE = "Its queue has the option"
    ALWAYS = "The database exists"
    NEVER = "It is not stored"


class Trait(Enum):
    HIDDEN = auto()  # Not listed to users. Replay also ignores such steps when it matches side effects.
    CALL = auto()  # Stands for a call in the job's code, which a later run is expected to reach.
    FORK_POINT = auto()  # A fork can start from it.
    NOT_FORKED = auto()  # A fork omits it or writes its own.
    ERASE_ROW = auto()  # Stored under a job's address. Erasing the job deletes it.
    ERASE_PAYLOAD = auto()  # The same, but the row remains.


Place = Enum("Place", "STEP SIGNAL SCOPE META KEY RATE VALUE QUEUE")
_HIDDEN, _CALL, _FORK_POINT, _NOT_FORKED = Trait.HIDDEN, Trait.CALL, Trait.FORK_POINT, Trait.NOT_FORKED


class Record(NamedTuple):
    place: Place
    pattern: str
    purpose: str
    traits: tuple[Trait, ...]
    lifetime: Lifetime

    @property
    def prefix(self) -> str:
        return self.pattern.partition("<")[0]


RECORDS: Final[list[Record]] = []


@cache
def select(place: Place, having: Trait | Lifetime) -> tuple[str, ...]:
    """Return the names or prefixes of the records in one place that have a trait or lifetime."""
    found = (one for one in RECORDS if one.place is place and having in (*one.traits, one.lifetime))
    return tuple(record.prefix for record in found)


def copy_meta(meta: Mapping[str, Any]) -> dict[str, Any]:
    """Return a job's ``meta`` for another job, without the keys that tie it to its input, budgets, lines and other jobs."""
    forked = (SERIAL_KEY, SERIAL_HOLD_KEY, SCHEDULE_KEY, INPUT_ORDER_KEY, INPUT_ZONES_KEY, RETENTION_KEY)
    own = (*forked, *select(Place.META, Trait.NOT_FORKED))
    return {key: value for key, value in meta.items() if key not in own}


def get_visible_meta(meta: Any) -> Any:
    """Return a job's ``meta`` without the keys that only we read, or that are shown in another form."""
    hidden = select(Place.META, Trait.HIDDEN)
    return {key: one for key, one in meta.items() if key not in hidden} if isinstance(meta, dict) else meta


def _declare(place: Place, pattern: str, purpose: str, *traits: Trait, kept: Lifetime = Lifetime.JOB) -> str:
    record = Record(place, pattern, purpose, traits, kept)
    RECORDS.append(record)
    return record.prefix


# The names of steps.
_step = partial(_declare, Place.STEP)
SLEEP = _step(names.sleep_step("<name>"), "When a sleep ends.", _CALL, _FORK_POINT)
SPAWN = _step(names.spawn_step("<name>"), "The IDs of spawned child jobs.", _CALL, _FORK_POINT)
AWAIT = _step("$await:<signal>:<n>", "A wait's outcome or, with `:until`, its deadline.", _CALL, _FORK_POINT)
CHILDREN_WAIT = _step("$await:$children:<n>:until", "The awaited spawns. A fork cannot start here.")
CLEAR = _step("$clear:<signal>:<n>", "The job cleared a signal.", _CALL)
STARTED = _step("$started:<call>", "A `@step` call or a task began to make durable calls.", _CALL, _HIDDEN)
FAILED = _step("$failed:<call>", "The job caught the error of a step, or cancelled the call.", _CALL)
RETRY = _step("$retry:<call>:<n>", "A step's failed attempt and the end of its backoff.", _CALL, _NOT_FORKED)
NESTED = _step("$nested:<call>", "A link from a `ctx` call inside a step to its record.", _HIDDEN)
CALLED = _step("$nested:$call:<name>", "The spawn of a `ctx.call()`, and a digest of its input.", _HIDDEN)
SPAWN_INPUT = _step("$nested:$spawn:input:<name>", "A digest of a spawn's kind and inputs.", _HIDDEN)
#: The suffix is a number, or ``pending`` if the cost function failed and ``late`` once it is charged.
COST = _step("$cost:<step>:<suffix>", "A cost that is not stored with its step's value.", _NOT_FORKED)
TRANSACTION = _step("$transaction:<step>:<n>", "A step ran inside a transaction.", _HIDDEN)
SAVED = _step("$saved:<step>:<n>", "A `ctx.step()` call's arguments and its changes to them.", _HIDDEN)
DATA = _step("$data:<n>", "The hashes of the data that changed during concurrent steps.", _HIDDEN)
TRY = _step("$try<n>", "Follows the name of a `ctx.step()` in the records of its later tries.")
PATCH = _step("$patch:<name>", "The result of `patched()`.")
CHILD = _step("$child:<job>", "A fork's copy of the outcome of the original's child.", _HIDDEN, _NOT_FORKED)
CHILD_FAILURES = _step("$children:<call>", "The failed child jobs that the job continued after.", _HIDDEN)
WOKE = _step("$woke:<call>", "The order in which a sleep or a wait for child jobs ended.", _HIDDEN)
TIMED_OUT = _step("$woke:$timeout:<task>#<n>", "The order in which a timeout expired in a task.", _HIDDEN)
EFFECTS = _step("$effects:<id>", "The enqueues, events, values and messages between two calls.", _HIDDEN)
SNOOZED = _step("$effects:snoozed:<id>", "A snooze, after which the job repeats effects and polls.", _HIDDEN)
RETURNED = _step("$returned:<wait>", "A cancelled task returned the message that it had received.", _HIDDEN)
REQUEST = _step("$approval:<call>", "An approval request's prompt, deadline, form and initial values.")
ANSWER = _step("$answer:<call>", "The decision on an approval request.")
CLEANUP = _step("$cleanup:<stage>", "Whether a cleanup is needed, and how far it got.", _HIDDEN, _NOT_FORKED)
FORCED = _step("$forced:<n>", "The failures and calls that a retry by ID passes over.", _HIDDEN)
AGAIN = _step(
    "$again:<n>:<record>",
    "The failure of a call, or the result of a handler's step, that ran again after a retry by ID or a snooze.",
    _HIDDEN,
)
ABORT = _step("$abort:<stage>", "A compensation, its withdrawal, or how its transaction ended.", _HIDDEN)
UNDO = _step("$abort:call:@undo:<call>", "The undo of a `@step` call, stored before the call runs.", _HIDDEN)
SHARING = _step("$sharing:<stage>", "A job's forks, and what it shares or waits for.", _HIDDEN, _NOT_FORKED)
#: A replay ignores every record with the prefix of ``SHARING``.
CALL_KEY = _step(
    "$sharing:key:<call>:<n>",
    "The idempotency key that a `@step` call is about to use.",
    _HIDDEN,
    _NOT_FORKED,
)
GAP = _step("$sharing:gap", "A restored journal may lack some of the job's records.", _HIDDEN, _NOT_FORKED)
RAISED = _step("$sharing:raised:<step>", "A `ctx.step()` raised. Only 1.5 wrote it.", _HIDDEN, _NOT_FORKED)
CALLBACK = _step(
    "$sharing:callback:<n>",
    "A step's `on_commit()` callback failed or, with `<step>:due` for `<n>`, is about to run. `:done` ends either.",
    _HIDDEN,
    _NOT_FORKED,
)
RACE = _step("$sharing:race:<call>", "When a synchronous `ctx.first()` began.", _HIDDEN, _NOT_FORKED)
#: See ``run_rules.py``.
RULES = _step(
    "$sharing:rules:<names>",
    "The order of keys, the script prefix and the schedule that the job sees.",
    _HIDDEN,
    _NOT_FORKED,
)
HANDLER = _step(
    "$sharing:handler:<call>", "A call in the handler of an error that has no record.", _HIDDEN, _NOT_FORKED
)
UNFROZEN = _step(
    "$sharing:unfrozen:<n>", "The job or an ancestor was unfrozen after an accident.", _HIDDEN, _NOT_FORKED
)
CHILDREN_RETRIED = _step(
    "$sharing:retried:<n>:<spawn>", "An unfrozen job retried its failed child jobs.", _HIDDEN, _NOT_FORKED
)
ACCEPTED = _step(
    "$sharing:accepted:<digest>", "A divergence that an operator accepted.", _HIDDEN, _NOT_FORKED
)
NOW = _step("$now:<call>", "The result of `ctx.now()`.", _HIDDEN)
ATTEMPT_STEP = _step("$attempt:<n>", "The worker that ran an attempt of a Django task.", _NOT_FORKED)
THROTTLED = _step(
    "$throttled:<call>:<n>", "The job parked to wait for a step's rate limit.", _HIDDEN, _NOT_FORKED
)
UNCONFIRMED = _step(
    "$unconfirmed:<call>:<time>",
    "The job was frozen after a call had waited at a cap for over a day.",
    _HIDDEN,
    _NOT_FORKED,
)
FREE_RETRY = _step(
    "$free_retry<suffix>",
    "A `RetryAfter` has snoozed the job. Later ones are numbered `:2`, `:3` and so on.",
    _HIDDEN,
    _NOT_FORKED,
)
ERASED_STEP = _step("$erased:<n>", "A record of an erased job whose name may have had its data.", _HIDDEN)
_step("$wake:<call>", "A signal wait during a sleep. Only earlier releases wrote it.", _HIDDEN)

# The names of signals, which are in their job's scope unless stated otherwise.
_signal = partial(_declare, Place.SIGNAL, kept=Lifetime.UNFINISHED)
_signal(names.CHILDREN_SIGNAL, "Wakes a parent whose child job has finished.")
_signal(names.STEER_SIGNAL, "The value of `steer()`.")
_signal(
    outcome.ANY_SIGNAL,
    "The `await_name` of a wait for several signals. Earlier releases also stored it as a signal on the journal.",
    _HIDDEN,
)
WAIT_LIST = _signal("$waits", "The signals that a job parked on `$any` waits for.", _HIDDEN)
#: It has the new ``ready_at``, and the ``next_seq`` of the steps, which tells current waits from later ones.
FORCED_TIMEOUT = _signal("$timeout", "An operator rescheduled the job while it was waiting.", _HIDDEN)
#: It has the same payload, and ends the backoffs that were recorded before it.
RESCHEDULED = _signal("$rescheduled", "An operator rescheduled a job that has retried a step.", _HIDDEN)
STEP_ERRORS = _signal("$step_errors", "The first and last errors of the step in `$retrying`.", _HIDDEN)
CANCEL_SIGNAL = _signal("$cancel", "The reason for cancelling a running job, and its attempt.")
IN_PLACE = _signal("$in_place", "The lease holder of a run that waits in place, or just has.", _HIDDEN)
AWAITED = _signal("$awaited", "The children that a serial job, or its descendant, waits for.", _HIDDEN)
PARK_REQUEST = _signal("$park", "An operator needs a run that waits in place to park.", _HIDDEN)
STOPPED = _signal("$stopped", "Wakes the jobs that wait for a replaced job or a cleanup job.", _HIDDEN)
LAST_RUN = _signal("$last_run", "The events that give an overdue job one more run, or that run.", _HIDDEN)
_signal("$committed", "When a replacing call was committed, as a place in the order of job IDs.", _HIDDEN)
FOLLOWED = _signal(
    "$followed", "The ID of a replacing call that has come after the job.", _HIDDEN, kept=Lifetime.JOB
)
STATE_SIGNAL = _signal("$state", "The value of `ctx.publish()`.", kept=Lifetime.JOB)
DIVERGED = _signal(
    "$diverged",
    "The job's warnings, and the divergences that it continued after.",
    _HIDDEN,
    kept=Lifetime.JOB,
)
GIVEN = _signal("$given", "The hashes of field values that no step has recorded.", _HIDDEN, kept=Lifetime.JOB)
ENQUEUED_JOBS = _signal("$enqueued", "The jobs that a job with steps enqueued.", _HIDDEN, kept=Lifetime.JOB)
LOG_SIGNAL = _signal("$log", "The tail of the job's log.", _HIDDEN, kept=Lifetime.JOB)
IN_LINE = _signal(
    "$in_line", "The time that a rate limit's line last gave the job.", _HIDDEN, kept=Lifetime.JOB
)
MESSAGE_SIGNAL = _signal("$message", "Wakes a recipient, in `$inbox:<address>`.", _HIDDEN, kept=Lifetime.TTL)

# The scopes in which the signals table holds other data.
_scope = partial(_declare, Place.SCOPE, kept=Lifetime.TTL)
INBOX_SCOPE = _scope("$inbox", "An unread message.", Trait.ERASE_ROW, kept=Lifetime.RECIPIENT)
RECEIPT_SCOPE = _scope("$receipt", "A message's idempotency key and its reply.", Trait.ERASE_PAYLOAD)
SUBSCRIPTIONS = _scope("$waiters:<scope>:<signal>", "The ID of a waiting job.", kept=Lifetime.UNFINISHED)
TENANT_SCOPE = _scope("$tenant:<schema>:<scope>", "A signal that a tenant sent to a scope.")
RETRYING_SCOPE = _scope("$retrying", "A job that parked to retry a step.", kept=Lifetime.UNFINISHED)
IN_TRANSIT = _scope("$in_transit", "A job that may have continued without a signal that was sent to it.")
INTERRUPT_SCOPE = _scope("$interrupt", "An attempt that was cancelled with `interrupt=True`.")
OVERDUE_SCOPE = _scope("$overdue", "A job that is being cancelled because its deadline has passed.")
GAVE_UP_SCOPE = _scope(
    "$gave_up", "A job that was being retried when a deadline cancelled it.", kept=Lifetime.UNFINISHED
)
OVER_BUDGET_SCOPE = _scope(
    "$over_budget", "A job whose shared budget has stopped a descendant.", kept=Lifetime.UNFINISHED
)
ON_FAILURE_SCOPE = _scope("$on_failure", "A failure whose `on_failure` job another worker must enqueue.")
REPLACED_SCOPE = _scope(
    "$replaced", "A job that a newer call cancelled, until `job_finished` is sent for it."
)
CALLS_SCOPE = _scope("$replacing_call", "The job that a job's replacing call has become, in case it crashes.")
DIVERGED_SCOPE = _scope(
    "$diverged", "The latest warning about a job of each kind. Earlier releases also stored divergences."
)
MISSED_UNDOS_SCOPE = _scope(
    "$missed_undos",
    "The work that the compensations of an aborted job may have missed.",
    kept=Lifetime.UNFINISHED,
)
DISCARDED_SCOPE = _scope(
    "$discarded", "How many failures of each kind were dismissed because it had too many."
)
ALERTS_SCOPE = _scope("$alerts", "The problems that were reported, and the lease of the alert sender.")
SWEEP_SCOPE = _scope("$sweep", "Where the next sweep resumes, on PostgreSQL.")
CRON_SCOPE = _scope("$cron", "When schedules were edited or resumed, and Celery beat's entries and lease.")
KEPT_KEY_SCOPE = _scope(
    "$kept_key",
    "The digest of an `always` key whose pruned job had succeeded or been forked.",
    kept=Lifetime.ALWAYS,
)
MERGED_SCOPE = _scope("$merged", "The job that the ID of a duplicate from the journal's outbox leads to.")
REJECTED_SCOPE = _scope("$rejected", "A write from the outbox that the journal could not apply.")
RESTORED_SCOPE = _scope(
    "$restored", "A job that is newer than a restored database.", kept=Lifetime.UNFINISHED
)
ABORTED_SCOPE = _scope("$serial", "A serial job whose line waits for its cleanup, on the journal.")
WAITER_SCOPE = _scope(
    "$throttled:<limit>", "The place of a parked job in the line for a step's rate limit.", kept=Lifetime.LINE
)
LINE_SCOPE = _scope(
    "$rate_line", "The state of a rate limit's line: who is next, and when to wake jobs.", kept=Lifetime.LINE
)
DUE_SCOPE = _scope(
    "$rate_due", "An index of those lines by when to wake jobs, on PostgreSQL.", kept=Lifetime.LINE
)
HOLD_SCOPE = _scope(
    "$running:<limit>:<key>", "A running call under a quota of running calls or a cap.", kept=Lifetime.LINE
)
BOOKING_SCOPE = _scope("$booking", "The last time that a worker of 1.2 booked under a step's rate limit.")
_scope("$lease", "The renewal of a lease whose job was locked, on PostgreSQL.")
CELERY_TASK = _scope(
    "celery:<id>", "The state of a Celery task or group, its revocation, and a chord's tags."
)

# The keys of a job's meta.
_meta = partial(_declare, Place.META)
SHARED_KEY = _meta("$budget_shared", "True if the job's budget includes its descendants.", _NOT_FORKED)
ADDED_KEY = _meta("$budget_added", "True if a retry has added `$budget_shared`.", _HIDDEN, _NOT_FORKED)
ANCESTORS_KEY = _meta("$budget_ancestors", "The IDs of the jobs whose budgets include this one.", _NOT_FORKED)
UNDOING_KEY = _meta(
    "$budget_undoing",
    "True if a cleanup spawned the job, so budgets stop only its paid steps, and caps none.",
    _HIDDEN,
    _NOT_FORKED,
)
ORIGIN_KEY = _meta("$forked_from", "The job and the step that a fork started from.", _NOT_FORKED)
FIRST_KEY = _meta("$first_job", "The first job in a continuation's series.", _HIDDEN, _NOT_FORKED)
PREVIOUS_KEY = _meta("$continues", "A continuation's number and the job before it.", _HIDDEN, _NOT_FORKED)
_meta(STATE_SIGNAL, "The published value that a continuation inherits.", _HIDDEN, _NOT_FORKED)
SCHEDULE_KEY = _meta("$schedule", "The `cron_name` and `cron_slot` that a continuation inherits.", _HIDDEN)
ORDER_KEY = _meta("$key_order", "The order of keys that a continuation inherits.", _HIDDEN, _NOT_FORKED)
INPUT_ORDER_KEY = _meta("$order", "The order of the keys in the job's arguments.", _HIDDEN)
INPUT_ZONES_KEY = _meta("$zones", "The time zones of the job's arguments.", _HIDDEN)
SERIAL_KEY = _meta("$serial", "A digest of the job's serial key.", _HIDDEN)
SERIAL_ANCESTOR_KEY = _meta("$serial_ancestor", "True if an ancestor is serial.", _HIDDEN, _NOT_FORKED)
SERIAL_TURN_KEY = _meta(
    "$serial_turn", "When the job was due, and when it got its turn.", _HIDDEN, _NOT_FORKED
)
UNFROZEN_AT_KEY = _meta("$unfrozen_at", "When the job was last unfrozen while overdue.", _HIDDEN, _NOT_FORKED)
DEADLINE_KEY = _meta("$deadline", "The job's deadline, and the duration that gave it.", _HIDDEN, _NOT_FORKED)
LOCALE_KEY = _meta("$locale", "The language and the time zone that `CARRY_LOCALE` captured.")
SCHEMA_KEY = _meta("$schema", "With django-tenants, the job's schema, or null for the public one.")
UNIDENTIFIED_KEY = _meta(
    "$unidentified", "Whether a job's keys leave out its `$schema`.", _HIDDEN, _NOT_FORKED
)
ALL_SCHEMAS_KEY = _meta(
    "$all_schemas", "Whether a key of the job is `Shared` across schemas.", _HIDDEN, _NOT_FORKED
)
RETRIES_KEY = _meta("$retries", "Whether the call of a `django.tasks` task asks for retries.", _HIDDEN)
TAGS_KEY = _meta("$tags", "For each name in `TAGS`, the digest of the job's value, or null.", _HIDDEN)
RETENTION_KEY = _meta("$retention", "The periods of the `retention` option, by state.", _HIDDEN)
SUCCESSION_KEY = _meta(
    "$next", "The unique key that the job waits for, and the jobs that it replaces.", _HIDDEN, _NOT_FORKED
)
UNCHECKED_KEY = _meta(
    "$unchecked",
    "True if a worker must look for the cleanups of the key's earlier holders.",
    _HIDDEN,
    _NOT_FORKED,
)
SERIAL_HOLD_KEY = _meta("$serial_hold", "True if an accident freezes the job, to keep its turn.", _HIDDEN)
DELAYS_KEY = _meta("$debounce", "The delays of a debounced call. Merging the call removes them.")

# The unique keys of jobs.
_key = partial(_declare, Place.KEY)
_key(SPAWN + "<parent>:<name>:<n>", "A child job.")
ENQUEUED = _key("$enqueue:<call>", "A job that another job or the admin enqueued.")
DEBOUNCE_CURRENT = _key("$debounce:<digest>", "The debounced job that workers can claim.")
DEBOUNCE_NEXT = _key("$debounce-next:<digest>", "A debounced call, or the job that runs next.")
SUCCESSOR = _key("$next:<digest>", "A job that waits until the earlier holders of its key have stopped.")
JOB_ADDRESS = _key("$job:<job>", "A continuation of a job that had no unique key.")
_key(CLEANUP + "<job>:<n>", "A cleanup job, of kind `$cleanup:<kind>`. With `:abort`, it compensates.")
ON_FAILURE_KEY = _key("$on_failure:<job>:<handler>", "An `on_failure` job. The attempt may follow.")
_key(CELERY_TASK + "<id>", "A Celery task.")
BEAT_RUN = _key("celery-beat:<previous>:<entry>", "A run of a Celery beat entry.")
IDENTITY_PREFIX = _key(
    "$for:<digest>:<key>", "A job with its own key, and a schema or values for `IDENTITY_META`."
)
ERASED_KEY = _key("$erased:<digest>", "An erased job that had its own key. A time window's number follows.")
_key(uniqueness.DERIVED_PREFIX + "<digest>", "A job with `unique=True`.")

# The buckets of belay_rate, and the rows of belay_x_queues that hold the flags of a rate limit or a receipt.
_rate = partial(_declare, Place.RATE, kept=Lifetime.LIMIT)
SLICE = _rate("$slice:<limit>:<key>", "The usage of a strict limit in a hundredth of its period.")
MIRROR = _rate("$mirror:<limit>", "The part of a window's usage that slices also count.")
PAUSE = _rate("$pause:<limit>:<key>", "A `RetryAfter` holds back the steps that have this rate limit.")
TICKET = _rate("$ticket:<limit>:<key>", "The place of a step that waits for its rate limit.")
SHARE = _rate("$share:<limit>:<queue>", "What a queue has taken from a step's rate limit outside its turns.")
_rate("$strict:<queue>", "The queue's rate limit is strict.", kept=Lifetime.QUEUE)
_rate("$per_key:<queue>", "The queue's rate limit applies to each partition key.", kept=Lifetime.QUEUE)
_rate("$imported:<job>:<time>", "A receipt that prevents a second import of a job.", kept=Lifetime.ALWAYS)

# The keys that mark a stored JSON object.
_value = partial(_declare, Place.VALUE)
_value(
    outcome.MISMATCH_SCOPE + "<digest>", "The `await_scope` of a job that a mismatch or an accident froze."
)
_value(encryption.ENCRYPTED_MARKER, "An encrypted input, or an encrypted job's errors, log or time zones.")
_value(encryption.DATA_MARKER, "A value, a payload or the hashes in a record of an encrypted job.")
_value(encryption.DIGEST_PREFIX + "<digest>", "The partition argument of an encrypted input.")
#: The stages are stored as the text of an entry with this key. Some releases did not write it.
STAGES_KEY = _value("$stages", "The entry in `$alerts` that says how each problem has got worse.")
HEADER_MARKER = _value("$call", "A step's value with a header that identifies its call.")
CONTINUED_MARKER = _value("$continued", "The result of a job that called `continue_as_new()`.")
ERASED_MARKER = _value("$erased", "An erased payload or error.")
KEYWORDS_MARKER = _value("$kw", "A keyword list in the options of a schedule that the Elixir SDK stored.")
_value("$<type>", "An approval form's value that JSON has no type for, such as `$Decimal`.")
_value("celery", "An event that records the progress of a Celery task's attempt.")
SEVERAL_TAGS = _value("$several", "In `$tags`, the value of a tag that has several.")
TAG_PART = _value("$part:<digest>", "In `$tags`, a name that gives one of those values.")
ENQUEUER_TAG = _value(
    "$enqueuer", "In `$tags`, follows a digest that belongs to the job that enqueued this one."
)
LATER_TAG = _value(
    "$later:<name>", "In `$tags`, says that a Celery task has that tag only from a later call in its message."
)
UNREADABLE_MARKER = _value("$unreadable", "A value that the journal's index could not copy.")

# The queues that are only named in notifications.
SIGNAL_POKE = _declare(
    Place.QUEUE, "$signal", "A signal was sent that a running job may be waiting for.", kept=Lifetime.NEVER
)

HIDDEN_STEPS: Final = select(Place.STEP, Trait.HIDDEN)
HIDDEN_SIGNALS: Final = select(Place.SIGNAL, Trait.HIDDEN)
#: The signals that belong to the job whose scope they are in. They are pruned with it, as its steps and events are.
JOB_SIGNALS: Final = select(Place.SIGNAL, Lifetime.JOB)
