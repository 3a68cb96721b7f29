"""Random writes leave the values, TTLs and wake-ups that a small model predicts."""

from typing import NamedTuple

from hypothesis import given
from hypothesis import strategies as st

from coordd.messages import command as c
from coordd.messages import keyspace as k
from coordd.messages import levels
from coordd.messages.key_versions import EnableVersions
from coordd.messages.query import KvGet, KvList, KvPairs
from coordd.state.machine import Machine
from coordd.state.topics import KV
from tests.support.state.harness import StateHarness


class Key(NamedTuple):
    value: bytes
    date: int = 0
    is_held: bool = False


Model = dict[str, Key]
NAMES = ("a/1", "a/2", "b")
KEYS, VALUES, DATES = st.sampled_from(NAMES), st.sampled_from((b"x", b"y")), st.integers(1, 2)
CONDITIONS = st.sampled_from(({}, {}, {}, {"cas": 0}, {"acquire": "s"}))
PUTS = st.builds(
    lambda key, value, date, condition: c.KvPut(key, value, ttl_ms=1_000 * date, expires_at=date, **condition),
    *(KEYS, VALUES, st.integers(0, 2), CONDITIONS),
)
CHANGES = st.one_of(PUTS, PUTS, st.builds(c.KvDelete, KEYS), st.just(c.KvDeleteTree("a/")))
UNKNOWN_LEASE = k.Put("c", b"", k.lease_session("1"))
OPERATIONS = st.builds(k.Put, KEYS, VALUES) | st.just(k.DeleteRange("a/", "a0"))
COMMANDS = st.one_of(
    PUTS,
    CHANGES,
    st.lists(CHANGES, max_size=3).map(lambda changes: c.Transaction(tuple(c.Step(change=one) for one in changes))),
    OPERATIONS.map(k.KvChange),
    st.builds(
        lambda one, rest: k.KvChange(k.Choice(success=(one, *rest))),
        OPERATIONS,
        st.sampled_from(((), (UNKNOWN_LEASE,))),
    ),
    st.lists(st.tuples(KEYS, DATES), max_size=4).map(lambda keys: c.ExpireKeys(tuple(keys))),
)


def after_put(model: Model, put: c.KvPut) -> Model | None:
    is_held = put.acquire is not None or model.get(put.key, Key(b"")).is_held
    if (put.ttl_ms and is_held) or (put.cas == 0 and put.key in model):
        return None
    return model | {put.key: Key(put.value, put.expires_at, is_held)}


def after(model: Model | None, command: object) -> Model | None:
    """Return the model after a command or a part of one, or None if the command fails."""
    if model is None or command == UNKNOWN_LEASE:
        return None
    match command:
        case c.KvPut() | k.Put():
            return after_put(model, command if isinstance(command, c.KvPut) else c.KvPut(command.key, command.value))
        case c.KvDelete():
            return {name: key for name, key in model.items() if name != command.key}
        case c.KvDeleteTree() | k.DeleteRange():
            return {name: key for name, key in model.items() if not name.startswith("a/")}
        case c.ExpireKeys():
            return {name: key for name, key in model.items() if (name, key.date) not in command.keys}
        case k.KvChange():
            return after(model, command.operation)
    assert isinstance(command, c.Transaction | k.Choice)
    for part in command.success if isinstance(command, k.Choice) else [step.change for step in command.steps]:
        model = after(model, part)
    return model


def stored(state: StateHarness) -> Model:
    results = [state.get(KvPairs, KvGet(name, with_expiry=True)) for name in NAMES]
    return {
        pair.key: Key(pair.value, result.expires_at or 0, bool(pair.session))
        for result in results
        for pair in result.pairs
    }


def watched(model: Model, name: str) -> tuple[bytes, bool, bool] | None:
    """Return what a watcher must be woken for. The date is not part of that."""
    return (key.value, bool(key.date), key.is_held) if (key := model.get(name)) else None


@given(st.lists(COMMANDS, min_size=5, max_size=20))
def test_ttls_follow_the_model(commands: list[c.Command]) -> None:
    state, model = StateHarness(level=levels.SUPPORTED), Model()
    state.done(k.SetHistory())
    state.done(EnableVersions("a/"))
    state.session("s")
    for command in commands:
        state.run(command)
        before, expected = model, after(model, command)
        model = before if expected is None else expected
        woken = {topic[1] for topic in state.machine.changes if topic[0] == KV}
        changed = {name for name in NAMES if watched(before, name) != watched(model, name)}
        assert woken >= changed
        if expected is None or (isinstance(command, c.KvPut) and command.ttl_ms):
            assert woken == changed
        assert stored(state) == model
        assert state.machine.row_counts["key_expiries"] == sum(bool(key.date) for key in model.values())
        lasting = state.get(KvPairs, KvList("", lasting=True)).pairs
        assert {pair.key for pair in lasting} == {name for name, key in model.items() if not key.date}
    batched = Machine.open(":memory:")
    batched.apply(1, state.log, held=True)
    assert batched.digest == state.machine.digest
    batched.close()
    state.close()
