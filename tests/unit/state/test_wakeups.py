"""For every query and every kind of write: if the result changes, the index rises and a subscription wakes."""

from typing import get_args

import pytest
from msgspec.structs import replace

from coordd.access.authorizer import ALLOW_ALL
from coordd.errors import CompactedError, RequestError
from coordd.messages import command as c
from coordd.messages import keyspace as k
from coordd.messages import query as q
from coordd.messages.client import Subscribe
from coordd.messages.lock import SessionLocks
from coordd.messages.mirror import CopyPart, ReadCopy
from coordd.messages.timeline import Timeline
from coordd.server.requests.watches import Watches
from coordd.server.rpc.replies import Waiter
from coordd.state.machine import Machine
from coordd.state.topics import TOKEN, token_topic
from tests.support.state.empty import open_state
from tests.support.state.harness import StateHarness, with_rules
from tests.unit.state.every_write import (
    OBJECT_ID,
    WATCHED_QUERIES,
    Batch,
    command_of,
    describe,
    every_command,
    field_changes,
)
from tests.unit.state.example_queries import QUERIES


def content(query: q.Query, value: object) -> object:
    """Return the result without the fields that are documented to change without a wake-up."""
    match value:
        case k.KvOutcome():  # As in Consul, an identical write raises the version without a wake-up.
            return [replace(pair, version=0) for pair in value.result.pairs]
        case k.KvEvents():  # This and `CopyPart` also report the position of the whole history.
            return value.events
        case CopyPart():
            return value.changes
        case SessionLocks():
            return replace(value, waiting=tuple(replace(lock, position=0) for lock in value.waiting))
        case q.TokenRules():  # a salt of "" means the cluster's id, until the same id is stored
            return replace(value, salt=value.salt or "c1")
        case q.Health() if isinstance(query, q.ServiceHealth) and query.address:
            return [replace(instance, checks=()) for instance in value.entries]
    return value


def has_expired(old: object, new: object) -> bool:
    """Return whether the only change is that the oldest part of a history was dropped."""
    if isinstance(old, Timeline) and isinstance(new, Timeline):
        return len(new.rows) < len(old.rows) and new.rows == old.rows[: len(new.rows)]
    return new == CompactedError.code


def is_exempt_error(query: q.Query, old: object, new: object) -> bool:
    """Return whether an error may appear or disappear without a wake-up.

    An error cancels a subscription. `KvRead` and `ReadCopy` wake for keys only, and report at their next read that
    the history is off or the prefix has another owner.
    """
    return isinstance(old, str) or (isinstance(new, str) and isinstance(query, k.KvRead | ReadCopy))


def read(machine: Machine, query: q.Query) -> tuple[int, object]:
    try:
        answer = machine.query(query, ALLOW_ALL, OBJECT_ID)
    except RequestError as error:
        return 0, error.code
    return answer.index, content(query, answer.value)


def woken(watches: Watches, machine: Machine, now: float) -> set[q.Query]:
    # The queries run as the token OBJECT_ID, whose secret is unknown: the anonymous token substitutes for it.
    own = [token_topic("")] if (TOKEN, (b"s" * 32).hex()) in machine.changes else []
    watches.changed([*machine.changes, *own])
    watches.tick(now)
    return {watch.request.query for watch in watches.take_due(len(WATCHED_QUERIES))}


def replay(log: list[Batch], changed: set[q.Query]) -> list[str]:
    """Return the changes that a watcher misses, and add the queries whose result changed to `changed`."""
    machine = open_state()
    watches = Watches(10_000, 1e9, machine.topics)
    for number, query in enumerate(WATCHED_QUERIES):
        watches.subscribe(Waiter(b"client", number, 1e9), "", Subscribe(number, query, 1), 0, "management")
    woken(watches, machine, 0)
    last = {query: read(machine, query) for query in WATCHED_QUERIES}
    missed = []
    for second, batch in enumerate(log, 1):
        machine.apply(machine.applied + 1, batch)
        awake = woken(watches, machine, second)
        for query in WATCHED_QUERIES:
            (old_index, old), (index, new) = last[query], read(machine, query)
            last[query] = index, new
            if new != old and not has_expired(old, new):
                changed.add(query)
                if (query not in awake or 0 < index <= old_index) and not is_exempt_error(query, old, new):
                    missed.append(f"{query} after {describe(batch)}")
    machine.close()
    return missed


def test_every_query_and_command_is_covered() -> None:
    assert set(QUERIES) == set(get_args(q.Query)), "add the new query to example_queries.py"
    assert {type(command_of(batch[-1][1])) for batch in every_command()} >= set(get_args(c.Command))


@pytest.mark.slow
def test_every_change_of_a_result_raises_the_index_and_wakes_the_subscription() -> None:
    changed: set[q.Query] = set()
    missed = replay(field_changes(), changed) + replay(every_command(), changed)
    assert not missed, "\n".join(missed)
    assert changed == set(WATCHED_QUERIES), "no write changes these results, so they test nothing"


def test_service_list_of_a_restricted_token_changes_with_readable_instances_only(state: StateHarness) -> None:
    """Servers derive the index of a restricted result from its content."""
    authorizer = with_rules('{"service": {"web": "read"}, "node": {"n1": "read"}}')

    def after(node: str, service: str, env: str, rack: str = "1") -> q.QueryResult:
        instance = c.ServiceDefinition(service, service, meta={"env": env})
        state.done(c.Register(node, "10.0.0.1", meta={"rack": rack}, services=(instance,)))
        return state.value(q.ListServices(instances=True), authorizer)

    first = after("n1", "web", "dev")
    assert after("n2", "web", "prod") == after("n1", "db", "prod") == first
    assert first != after("n1", "web", "prod") != after("n1", "web", "prod", rack="2")
