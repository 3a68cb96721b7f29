"""The ranges of a large etcd transaction are authorized rarely, but never too rarely."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from coordd.errors import DeniedError
from coordd.messages import command as c
from coordd.messages import keyspace as k
from coordd.state.access import permissions
from tests.unit.server.acl_setup import ROOT
from tests.unit.server.requests.costs import MeasuredServer, body_of, frame_of
from tests.unit.server.requests.crafted import in_lists

RANGES = [k.ReadRange(f"x{number}a", f"x{number}b") for number in range(1023)]
RULES = {"key_prefix": {"x": "write"}}


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[MeasuredServer]:
    with closing(MeasuredServer(tmp_path)) as leader:
        yield leader


def send(leader: MeasuredServer, message: Any, token: str) -> str:
    leader.finish()
    leader.send(frame_of(body_of(message), token))
    return leader.finish()[0]


@pytest.mark.slow
def test_each_range_is_authorized_once_and_only_with_access_to_the_first(
    leader: MeasuredServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    token, seen, of_range = leader.token_with(RULES), [], permissions._of_range

    def recorded(*arguments: Any) -> permissions.Permission:
        seen.append(arguments[1])
        return of_range(*arguments)

    monkeypatch.setattr(permissions, "_of_range", recorded)
    lease_listing = k.ReadRange(RANGES[0].key, "", keys_only=True, lease=k.lease_session("1"))
    for kind in (k.KvRead, k.KvChange):
        assert send(leader, kind(in_lists([lease_listing, *RANGES[1:]])), "") == "denied"
        assert send(leader, kind(in_lists(RANGES)), "") == "denied"
    assert set(seen) == {RANGES[0].key}
    assert send(leader, k.KvRead(in_lists(RANGES)), token) == "ReadResult"
    assert seen.count(RANGES[-1].key) == 1


@pytest.mark.parametrize("kind", [k.KvRead, k.KvChange])
def test_access_to_the_first_part_is_not_enough(leader: MeasuredServer, kind: type) -> None:
    choice = k.Choice((k.Compare("x", "create", "="),), (in_lists([*RANGES[:200], k.ReadRange("y")]),))
    assert send(leader, kind(choice), leader.token_with(RULES)) == "denied"


def test_same_query_is_denied_to_another_token_and_after_a_policy_change(leader: MeasuredServer) -> None:
    token, query = leader.token_with(RULES), k.KvRead(in_lists(RANGES[:2]))
    results = leader.server.clients.api._reads._results
    assert results.get(token, query) is not None
    with pytest.raises(DeniedError):
        results.get("", query)
    leader.server.write_all(c.AclPutPolicy(token, "{}"), token=ROOT)
    with pytest.raises(DeniedError):
        results.get(token, query)
