"""Storage quotas during a held upgrade and on a full disk."""

from contextlib import closing
from pathlib import Path

import pytest

from coordd.messages import levels
from coordd.messages.client import Error
from coordd.messages.command import KvDelete, KvPut
from coordd.messages.key_quotas import KeyQuota, KeyQuotas, ListQuotas, RemoveQuota, SetQuota
from coordd.state.keys import quotas
from tests.support.server.builders import expect, write
from tests.support.server.harness import MakeServer, RequestHarness, run_until
from tests.support.state.harness import result_of


def listed(server: RequestHarness) -> tuple[KeyQuota, ...]:
    return result_of(server.node.machine, KeyQuotas, ListQuotas()).quotas


def test_level_of_a_held_upgrade_keeps_quotas_out_of_the_log(tmp_path: Path) -> None:
    """The level stays, because the other servers don't announce theirs."""
    with closing(RequestHarness(tmp_path, 3, level=levels.KEY_QUOTAS - 1)) as server:
        server.become_leader()
        server.write_all(KvPut("a/1", b"1"))
        before = server.last_index
        for command in (SetQuota("a/", 1 << 20), RemoveQuota("a/")):
            assert "feature level 19" in expect(Error, server.request(write(command))).text
        assert (server.last_index, listed(server)) == (before, ())


def test_quota_is_set_counted_and_removed_on_a_full_disk(
    make_server: MakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quotas, "_COUNTED_AT_ONCE", 1)
    server = make_server(1)
    server.write_all(*(KvPut(f"a/{number}", b"") for number in range(4)))
    server.node.reserve.whole = False
    server.write_all(SetQuota("a/", 1 << 20), KvDelete("a/0"))
    run_until(server, lambda: listed(server) == (KeyQuota("a/", 1 << 20, 3 * 137, is_counting=False),))
    assert expect(Error, server.request(write(KvPut("b", b"")))).code == "busy"
    server.write_all(RemoveQuota("a/"))
    assert listed(server) == ()
