"""The list of locks tells the waiters of a Consul semaphore from its holders."""

import json

import pytest

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages.query import ListLocks, Locks
from tests.support.state.harness import SEMAPHORE_FLAGS, StateHarness, with_rules

QUERY = ListLocks(keys=True, semaphores=True)


def set_holders(state: StateHarness, *sessions: str) -> None:
    value = json.dumps({"Limit": 2, "Holders": dict.fromkeys(sessions, True)}).encode()
    state.done(c.KvPut("pool/.lock", value, flags=SEMAPHORE_FLAGS))


def listed(state: StateHarness, authorizer: Authorizer = ALLOW_ALL) -> list[tuple[str, list[str]]]:
    locks = state.get(Locks, QUERY, authorizer).locks
    return [(lock.holder, [waiter.session for waiter in lock.waiters]) for lock in locks]


def contend(state: StateHarness) -> None:
    for session, flags in (("a", SEMAPHORE_FLAGS), ("ab", SEMAPHORE_FLAGS), ("plain", 0)):
        state.session(session)
        state.done(c.KvPut(f"pool/{session}", b"", flags=flags, acquire=session))


def test_contender_waits_until_the_semaphore_names_it(state: StateHarness) -> None:
    state.raise_level()
    contend(state)
    assert listed(state) == [("", ["a"]), ("", ["ab"]), ("plain", [])]
    set_holders(state, "ab")
    assert state.ask(QUERY).index == state.index
    assert listed(state) == [("", ["a"]), ("ab", []), ("plain", [])]
    assert listed(state, with_rules('{"key": {"pool/a": "read"}}')) == [("a", [])], "the holders are not revealed"


@pytest.mark.parametrize("level", [levels.SUPPORTED, 17])
@pytest.mark.parametrize("query", [QUERY, ListLocks("pool/a", keys=True, semaphores=True)])
def test_index_follows_the_holders_but_no_other_key(state: StateHarness, level: int, query: ListLocks) -> None:
    state.raise_level(level)
    contend(state)
    before = state.ask(query)
    state.done(c.KvPut("pool/other", b"1"))
    assert state.ask(query) == before
    for change in (lambda: set_holders(state, "a"), lambda: state.done(c.KvDelete("pool/.lock"))):
        change()
        after = state.ask(query)
        assert (after.index > before.index, after.value != before.value) == (level >= 18,) * 2
        before = after
