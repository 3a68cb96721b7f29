"""Tests how refusals are stored and worded, below feature level 14 and from that level on."""

import hashlib
import re
from pathlib import Path

import msgspec
import pytest

from coordd.errors import RequestError
from coordd.messages import levels
from coordd.messages.archive import ArchiveInfo, BeginRestore, FinishRestore
from coordd.messages.command import (
    DecideTransaction,
    Failure,
    Fence,
    KvPut,
    RaiseFeatureLevel,
    Register,
    RegisterClient,
    ServiceDefinition,
    Step,
)
from coordd.messages.datacenter import JoinDatacenter, ServerElsewhere
from coordd.messages.mirror import CopiedKey, CopiedTo, CopyKeys, CopyPart, FollowKeys, ListCopies, Mirrors
from coordd.messages.refusals import Busy, Conflict, Denied, Invalid, NotFound, Reason, Refused
from coordd.state import refusals
from coordd.state.limits import MAX_FAILURE_TEXT, Limits
from tests.support.error_texts import REASONS
from tests.support.state.harness import StateHarness

OLD, NEW = levels.REFUSAL_CODES - 1, int(levels.REFUSAL_CODES)
ADDED_LATER: set[Reason] = {
    Conflict.HELD_KEY_WITH_TTL,
    Conflict.LOCK_CHANGE_IS_LATE,
    Conflict.MOVES_EXPIRING_KEY,
    Conflict.MOVES_KEYS_WITH_QUOTA,
    Conflict.MOVES_VERSIONED_KEYS,
    Conflict.QUOTA_IN_GROUP,
    Conflict.QUOTA_OVERLAPS,
    Conflict.TOKEN_NAME_IN_USE,
    Conflict.VERSIONS_IN_GROUP,
    Denied.JOIN_POLICIES_DELETED,
    Denied.JOIN_TOKEN_CHANGED,
    Invalid.QUOTA_EXCEEDED,
    Invalid.QUOTA_PREFIX,
    Invalid.QUOTA_RANGE,
    Invalid.RECORD_OF_DRAIN,
    Invalid.TOO_MANY_DRAINS,
    Invalid.TOO_MANY_QUOTAS,
    Invalid.TOO_MANY_VERSIONED_PREFIXES,
    Invalid.VERSIONED_PREFIX,
    Invalid.VERSION_AGE_RANGE,
    Invalid.VERSION_COUNT_RANGE,
    Invalid.VERSION_SIZE_RANGE,
    NotFound.UNKNOWN_INSTANCE,
    NotFound.UNKNOWN_NODE,
    NotFound.UNKNOWN_VERSIONED_PREFIX,
}
"""Reasons that are newer than feature level 14."""
MATCHED_BY_AGENTS: dict[Reason, str] = {
    Busy.TOO_MANY_HELD_KEYS: "keys already; release some",
    Busy.TOO_MANY_SESSIONS: "too many sessions;",
    Conflict.TEMPLATE_EXISTS: "^query template with name '(.*)' already exists$",
    Invalid.CRITICAL_CHECK: "^check .* is in critical state",
    Invalid.KEY_LENGTH: "a key has 1 to",
    Invalid.MISSING_CHECK: "^missing check .* registration",
    Invalid.MISSING_NODE: "^missing node registration",
    Invalid.MISSING_SESSION: "session",
    Invalid.PREVIOUS_IN_HISTORY: "the previous values have.*read them from the history after the change$",
    Invalid.PREVIOUS_TOO_LARGE: "the previous values have",
    Invalid.RANGE_TOO_LARGE: "delete them in smaller parts",
    Invalid.REPLACES_TOO_MUCH: "change them in smaller parts",
    Invalid.SESSION_TTL_RANGE: "a session's TTL is",
    Invalid.TREE_TOO_LARGE: "delete them in smaller parts",
    Invalid.TXN_COMPARES_TOO_MUCH: "MiB would be compared",
    Invalid.TXN_DUPLICATE_KEY: "duplicate key in a transaction",
    Invalid.TXN_LIST_TOO_LONG: "operations or comparisons",
    Invalid.TXN_SCANS_TOO_MANY_KEYS: "the ranges of a transaction have",
    Invalid.TXN_SCANS_TOO_MUCH: "the ranges of a transaction have",
    Invalid.TXN_TOO_DEEP: "transactions inside each other",
    Invalid.TXN_TOO_LARGE: "operations and comparisons in all",
    Invalid.UNKNOWN_SESSION: "invalid session '(.*)'",
    Invalid.VALUE_TOO_LARGE: "a value has at most",
    NotFound.NO_KEY_TO_KEEP: "it has neither value nor lease",
    NotFound.UNKNOWN_LEASE: "lease '",
}
"""What released agents look for in a refusal's text, to return Consul's or etcd's error."""
UNKNOWN_RESTORE = FinishRestore("missing", 0)


def example(reason: Reason) -> Refused:
    return Refused(reason, "ключ", "b", "c", "d")


def with_client(level: int, path: str = ":memory:") -> tuple[StateHarness, int]:
    state = StateHarness(path, level=level)
    return state, state.done(RegisterClient()).index


def stored_results(state: StateHarness) -> list[str]:
    ((replies,),) = state.machine._connection.execute("SELECT replies FROM clients")
    return [text for _tag, _index, _code, text in msgspec.json.decode(replies).values()]


def test_reasons_have_distinct_names_and_known_error_codes() -> None:
    names = [name for kind in Reason.__subclasses__() for name in kind.__members__]
    assert len(set(names)) == len(names) == len(REASONS)
    assert RequestError not in {type(example(reason).as_error()) for reason in REASONS}
    assert set(refusals.FORMER_TEXTS) <= set(names)


def test_rule_93_stored_refusals_never_change() -> None:
    """If this fails after a rewording, copy the reason's previous text to `FORMER_TEXTS`."""
    examples = [example(reason) for reason in REASONS if reason not in ADDED_LATER]
    rows = sorted((refusal.code, refusals.stored(refusal, OLD), refusals.stored(refusal, NEW)) for refusal in examples)
    assert hashlib.sha256(msgspec.json.encode(rows)).hexdigest()[:16] == "89b82fd8ecfd74ee"


def test_texts_keep_the_parts_that_released_agents_match() -> None:
    for reason, pattern in MATCHED_BY_AGENTS.items():
        assert re.search(pattern, str(example(reason))), reason


@pytest.mark.parametrize("level", [OLD, NEW])
def test_every_stored_refusal_is_replayed_in_the_current_wording(level: int) -> None:
    for refusal in map(example, REASONS):
        result = refusals.StoredFailure(7, refusal.code, refusals.stored(refusal, level))
        assert refusals.replayed(result) == refusals.failure(refusal, 7, level)


@pytest.mark.parametrize(
    ("level", "stored"),
    [(OLD, "no such restore is under way: another one may have taken its place"), (NEW, "\x1fUNKNOWN_RESTORE")],
)
def test_retry_gets_the_same_result_after_a_restart_a_level_change_and_a_restore(
    tmp_path: Path, level: int, stored: str
) -> None:
    state, client = with_client(level, str(tmp_path / "state.db"))
    first = state.run(UNKNOWN_RESTORE, client, 1)
    assert first == Failure(
        state.index, "not-found", NotFound.UNKNOWN_RESTORE.value, "" if level == OLD else "UNKNOWN_RESTORE"
    )
    assert stored_results(state) == [stored]
    state.close()
    state = StateHarness(str(tmp_path / "state.db"))  # a snapshot is a copy of this file
    state.run(RaiseFeatureLevel(state.term, NEW))
    state.done(BeginRestore("empty", ArchiveInfo(1, 1, 0, level, False)))
    state.done(FinishRestore("empty", 0))
    assert state.run(UNKNOWN_RESTORE, client, 1) == state.machine.clients.result_of(client, 1) == first
    assert stored_results(state) == [stored]


def test_rewording_changes_responses_but_not_the_digest(monkeypatch: pytest.MonkeyPatch) -> None:
    (before, client), (after, _) = with_client(NEW), with_client(NEW)
    before.run(UNKNOWN_RESTORE, client, 1)
    monkeypatch.setattr(NotFound.UNKNOWN_RESTORE, "_value_", "reworded")
    monkeypatch.setitem(refusals._TEXTS, "UNKNOWN_RESTORE", "reworded")
    result = after.run(UNKNOWN_RESTORE, client, 1)
    assert result == Failure(after.index, "not-found", "reworded", "UNKNOWN_RESTORE")
    assert after.machine.digest == before.machine.digest
    assert before.run(UNKNOWN_RESTORE, client, 1) == result


def test_long_arguments_are_cut_off() -> None:
    refusal = Refused(Conflict.NODE_OWNED, "\x1f" + "ж" * 1000, "there", "here")
    stored = refusals.stored(refusal, NEW)
    assert len(stored.encode()) <= 450
    assert refusals.wording(stored) == str(refusal).replace("\\x1f", "?")[:MAX_FAILURE_TEXT]


@pytest.mark.parametrize("text", ["", "no path", "\x1fUNKNOWN\x1fa", "-UNKNOWN_RESTORE"])
def test_text_without_a_known_reason_is_returned_as_it_is(text: str) -> None:
    assert refusals.wording(text) == text


@pytest.mark.parametrize(
    ("level", "stored", "shown"),
    [
        (OLD, "'other' came, which is not below the prefix", "'other' came, which is not below the prefix"),
        (NEW, "\x1fCHUNK_KEY_OUTSIDE\x1fother", "the source sent the key 'other', which is outside the prefix"),
    ],
)
def test_mirror_status_stores_why_a_chunk_was_refused(level: int, stored: str, shown: str) -> None:
    state, _ = with_client(level)
    state.done(JoinDatacenter("dc2", "c2", (ServerElsewhere("10.2.0.1:8311", "k" * 40),), "dc1", "token"))
    state.done(FollowKeys("app/", "dc2"))
    state.run(CopyKeys("app/", "dc2", CopyPart(CopiedTo(), CopiedTo(), 0, "x", (CopiedKey("other", b""),))))
    assert stored in state.content()["copies"][0]
    assert [mirror.trouble for mirror in state.get(Mirrors, ListCopies()).copies] == [shown]


@pytest.mark.parametrize(
    ("level", "own", "relayed"),
    [
        (OLD, "lock 'job' is not held under token 9: nothing was written", "from the group"),
        (NEW, "\x1fSTALE_FENCE\x1fjob\x1f9", "\x1fRELAYED\x1ffrom the group"),
    ],
)
def test_fenced_write_across_groups_stores_its_refusal(level: int, own: str, relayed: str) -> None:
    state, client = with_client(level)
    decision = DecideTransaction("t", state.term, 0, (("metrics", 7),), single_write=True)
    commands = [
        msgspec.structs.replace(decision, steps=(Step(change=KvPut("k", b"", fence=Fence("job", 9))),), numbers=(0,)),
        msgspec.structs.replace(decision, errors=((0, "busy", "from the group"),)),
    ]
    results = [state.run(command, client, number, 1) for number, command in enumerate(commands, 1)]
    assert results == [
        Failure(
            state.index - 1,
            "conflict",
            str(Refused(Conflict.STALE_FENCE, "job", 9)),
            "" if level == OLD else "STALE_FENCE",
        ),
        Failure(state.index, "busy", "from the group"),
    ]
    assert stored_results(state) == [own, relayed]
    assert [state.run(command, client, number, 1) for number, command in enumerate(commands, 1)] == results


@pytest.mark.parametrize("level", [OLD, NEW])
def test_refused_control_characters_keep_a_client_row_below_one_mib(level: int) -> None:
    state, client = with_client(level)
    command = Register("node", "10.0.0.1", services=(ServiceDefinition("\x01" * 512, "web"),))
    first = state.run(command, client, 1)
    assert state.run(command, client, 1) == first
    ((size,),) = state.machine._connection.execute("SELECT length(CAST(replies AS BLOB)) FROM clients")
    assert size * Limits().replies_for_one_client < 1 << 20


def test_lone_surrogate_in_an_argument_can_be_stored() -> None:
    assert refusals.stored(Refused(Invalid.UNKNOWN_ROLE, "\ud800"), NEW) == "\x1fUNKNOWN_ROLE\x1f?"
