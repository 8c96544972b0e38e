"""Chains, groups, chords and their errbacks."""

from celery import chain, chord, group, uuid
from shop import tasks
from shop.notes import describe, note, read, wait_for
from shop.tasks import add, echo, errback, fail, multiply, record, total

from scenarios.tools import failure, get, kill, outcome, raised, round_trip, scenario


def pair():
    return [add.s(1, 2), add.s(3, 4)]


@scenario
def chain_passes_results():
    result = chain(add.s(1, 2), multiply.s(3), add.s(4)).delay()
    return [get(result), get(result.parent), get(result.parent.parent)]


@scenario
def chain_with_immutable_signature():
    return get((add.s(1, 2) | multiply.si(5, 5)).delay())


@scenario
def chain_across_queues():
    return get((add.s(1, 2).set(queue="mail") | tasks.report_sales.si()).delay())


@scenario
def chain_ids():
    result = (add.s(1, 2) | add.s(3) | tasks.request_fields.si("parent_id", "root_id")).delay()
    fields = get(result)
    return [fields["parent_id"] == result.parent.id, fields["root_id"] == result.parent.parent.id]


@scenario
def chain_with_retry():
    return get((add.s(1, 2) | tasks.retry_twice.s(uuid()) | multiply.s(3)).delay())


@scenario
def chain_with_replace():
    return get((add.s(1, 2) | tasks.replace_with.s(multiply.s(3)) | add.s(4)).delay())


@scenario
def chain_with_failure():
    key, errors = uuid(), uuid()
    result = chain(add.s(1, 2), fail.s(), record.s(key)).on_error(errback.s(errors)).delay()
    error = raised(get, result)
    wait_for(errors)
    round_trip()
    return {
        "raises": describe(error),
        "first": outcome(result.parent.parent),
        "last_ran": bool(read(key)),
        "errbacks": [call["exception"] for call in read(errors)],
    }


@scenario
def group_results():
    result = group(add.s(n, n) for n in range(5)).delay()
    return {"values": get(result), "completed": result.completed_count(), "successful": result.successful()}


@scenario
def group_request_fields():
    result = group(tasks.request_fields.s("group", "group_index") for _ in range(2)).delay()
    return [[fields["group"] == result.id, fields["group_index"]] for fields in get(result)]


@scenario
def empty_group():
    return get(group([]).delay())


@scenario
def group_with_failure():
    result = group(add.s(1, 2), fail.s()).delay()
    values = [describe(value) for value in get(result, propagate=False)]
    return {"values": values, "failed": result.failed(), "raises": describe(raised(get, result))}


@scenario
def group_errback():
    key = uuid()
    canvas = group(add.s(1, 2), fail.s())
    canvas.link_error(errback.s(key))
    canvas.delay()
    return [call["exception"] for call in wait_for(key)]


@scenario
def chord_result():
    result = chord(pair(), total.s()).delay()
    return [get(result), get(result.parent)]


@scenario
def chord_keeps_header_order():
    key = uuid()
    header = [tasks.gated.s("first", key), record.s("second", key)]
    return get(chord(header, echo.s()).delay())


@scenario
def chord_waits_for_header():
    gate, key = uuid(), uuid()
    result = chord([tasks.gated.s(1, gate), add.s(1, 1)], record.s(key)).delay()
    get(result.parent.results[1])
    round_trip()
    early = read(key)
    note(gate)
    return {"early": early, "result": get(result)}


@scenario
def chord_body_runs_once():
    key = uuid()
    get(chord([echo.s(n) for n in range(12)], record.s(key)).delay())
    round_trip()
    return read(key)


@scenario
def chord_with_short_header():
    return [get(chord([], total.s()).delay()), get(chord([add.s(1, 2)], total.s()).delay())]


@scenario
def chord_with_retry():
    return get(chord([tasks.retry_twice.s(1, uuid()), add.s(1, 1)], echo.s()).delay())


@scenario
def chord_with_replace():
    header = [tasks.replace_with.s(add.s(1, 2)), tasks.replace_with.s(group(pair()))]
    return get(chord(header, echo.s()).delay())


@scenario
def chord_with_ignored_results():
    key = uuid()
    chord([signature.set(ignore_result=True) for signature in pair()], record.si("body", key)).delay()
    return wait_for(key)


def failed_chord(member, after_sending=lambda: None):
    key, errors = uuid(), uuid()
    result = chord([add.s(1, 2), member], record.s(key).on_error(errback.s(errors))).delay()
    after_sending()
    body = failure(result)
    wait_for(errors)
    round_trip()
    return {"body": body, "body_ran": bool(read(key)), "errbacks": len(read(errors))}


@scenario
def chord_with_failing_header():
    return failed_chord(fail.s())


@scenario
def chord_with_failing_chain_in_header():
    return failed_chord(fail.s() | echo.s())


@scenario(slow=True)
def chord_with_timed_out_header():
    observed = failed_chord(tasks.hard_limited.s())
    return {**observed, "errbacks": min(observed["errbacks"], 1)}  # Celery 5.6 reports the failure twice.


@scenario(slow=True)
def chord_with_expired_header():
    return failed_chord(add.s(1, 2).set(countdown=1.5, expires=1))


@scenario(slow=True)
def chord_with_killed_header():
    key = uuid()
    return failed_chord(tasks.crash.s(key), lambda: kill(key))


@scenario
def chord_with_failing_body():
    key = uuid()
    result = chord(pair(), fail.s().on_error(errback.s(key))).delay()
    return {"body": outcome(result), "errbacks": [call["exception"] for call in wait_for(key)]}


@scenario
def group_in_chain():
    return get((add.s(1, 1) | group(multiply.s(2), multiply.s(3)) | total.s() | add.s(1)).delay())


@scenario
def chain_ending_in_group():
    return get((add.s(1, 1) | group(multiply.s(2), multiply.s(3))).delay())


@scenario
def chains_in_group():
    return get(group(add.s(n, n) | multiply.s(10) for n in (1, 2)).delay())


@scenario
def chains_in_chord():
    return get(chord([add.s(n, n) | multiply.s(10) for n in (1, 2)], echo.s()).delay())


@scenario
def chords_in_chord():
    return get(chord([chord(pair(), total.s()), chord(pair(), echo.s())], echo.s()).delay())


@scenario
def chords_in_chain():
    return get(chain(chord(pair(), total.s()), chord([add.s(1), add.s(2)], total.s())).delay())


@scenario
def group_as_chord_body():
    return get(chord(pair(), group(total.s(), echo.s())).delay())


@scenario
def failure_in_nested_chord():
    return failed_chord(chord([add.s(1, 2), add.s(3, 4)], fail.s()))


@scenario
def map_starmap_and_chunks():
    pairs = [(1, 2), (3, 4), (5, 6)]
    results = [total.map(pairs).delay(), add.starmap(pairs).delay(), add.chunks(pairs, 2).apply_async()]
    return [get(result) for result in results]
