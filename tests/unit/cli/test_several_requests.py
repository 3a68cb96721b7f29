"""Commands whose work does not fit into one request."""

import json

import pytest

from coordd.errors import NoAnswerError
from coordd.messages.client import ReplyBody, Written
from coordd.messages.command import Done, KvPut
from coordd_cli.core.connect import Link
from tests.support.deletions import fill, forced_steps
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli


def test_recursive_deletion_spares_a_later_write(
    cli: Cli, server: SmallCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for transaction in fill("d/", 300):
        server.seed(transaction)
    send = server.send

    def write_between_steps(connection: bytes, request: int, body: ReplyBody) -> None:
        if isinstance(body, Written) and isinstance(body.result, Done) and not body.result.ok:
            server.state.seed(KvPut("d/00000", b"new", cas=0))
        send(connection, request, body)

    monkeypatch.setattr(server, "send", write_between_steps)
    with forced_steps():
        cli("kv", "delete", "--recurse", "d/")
    assert json.loads(cli.stdout("-o", "json", "kv", "list", "--keys", "d/")) == [{"key": "d/00000"}]


@pytest.mark.parametrize("options", [(), ("--recurse",)])
def test_deletion_succeeds_if_the_read_for_its_message_times_out(
    cli: Cli, server: SmallCluster, monkeypatch: pytest.MonkeyPatch, options: tuple[str, ...]
) -> None:
    def time_out(*arguments: object) -> None:
        raise NoAnswerError("no response before the deadline")

    server.seed(KvPut("d/a", b""))
    with monkeypatch.context() as patch:
        patch.setattr(Link, "_value_of", time_out)
        assert "d/a: deleted, index" in cli("kv", "delete", *options, "d/a")
        assert json.loads(cli.stdout("-o", "json", "kv", "delete", *options, "d/a"))["deleted"] is None
    cli("kv", "get", "d/a", status=3)


def test_raft_log_shows_all_requested_entries_despite_large_values(cli: Cli, server: SmallCluster) -> None:
    for number in range(6):
        server.seed(KvPut(f"large/{number}", bytes(400_000)))
    server.seed(KvPut("newest", b""))

    def log(*options: str) -> list[dict[str, str]]:
        return list(json.loads(cli.stdout("-o", "json", "operator", "raft", "log", *options)))

    newest = log("--count", "7")
    assert (len(newest), "newest" in newest[-1]["text"]) == (7, True)
    assert log("--first", str(newest[0]["index"]), "--count", "6") == newest[:6]
    assert log("--count", "1000")[-7:] == newest
