"""Tests of `coordctl kv sync` on three servers: restricted tokens, watchers, concurrent edits and Raft groups."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from coordd.client import Client
from coordd.errors import ConflictError
from coordd.messages.query import KvGet, KvList
from coordd.processes.children import clean_environment
from coordd.testing import Cluster
from coordd_cli.core.connect import Link
from coordd_cli.core.settings import resolve
from coordd_cli.keys.sync.cluster import apply
from coordd_cli.keys.sync.plan import make_plan
from tests.support.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S
from tests.unit.cli.support import Cli


@pytest.fixture
def client(cluster: ServerCluster) -> Iterator[Client]:
    with cluster.client() as client:
        yield client


def sync(cli: Cli, file: Path, values: dict[str, object], *arguments: str, status: int = 0) -> str:
    file.write_text(json.dumps(values))
    return cli("kv", "sync", str(file), *arguments, status=status)


def stored(client: Client) -> dict[str, bytes]:
    return {pair.key: pair.value for pair in client.kv_list("app/")}


def test_restricted_token_syncs_all_or_nothing(cluster: ServerCluster, tmp_path: Path) -> None:
    file, root, token = tmp_path / "app.json", tmp_path / "root", tmp_path / "token"
    Cli(cluster.environment)("acl", "bootstrap", "--out", str(root))
    admin, cli = (Cli(cluster.environment, ("--token-file", str(path))) for path in (root, token))
    rules = {"key_prefix": {"app/": "write", "app/fixed": "read", "app/secret": "deny"}}
    admin("acl", "policy", "put", "app", json.dumps(rules))
    admin("acl", "token", "create", "--policy", "app", "--out", str(token))
    sync(admin, file, {"fixed": 1, "secret": "hidden", "web": {"old": 1}}, "app", "--apply")

    assert "app/secret" in sync(cli, file, {"secret": 2}, "app", status=4)
    assert "read all keys" in sync(cli, file, {"a": 2}, "app", "--prune", "--apply", status=4)
    assert "nothing was changed" in sync(cli, file, {"a": 2, "fixed": 2}, "app", "--apply", status=4)
    assert "secret" not in sync(cli, file, {"b": 2, "fixed": 1}, "app", "--apply")
    sync(cli, file, {"new": 2}, "app/web", "--prune", "--apply")
    sync(admin, file, {"b": 2, "fixed": 1, "secret": "hidden", "web": {"new": 2}}, "app", "--prune")


def test_watcher_sees_the_whole_change_and_no_unchanged_key(
    cluster: ServerCluster, client: Client, tmp_path: Path
) -> None:
    cli, file = Cli(cluster.environment), tmp_path / "app.json"
    sync(cli, file, {"same": 1, "edit": 1, "old": 1}, "app", "--apply")
    same, index = client.read(KvGet("app/same")), client.read(KvList("app/")).index
    with ThreadPoolExecutor() as pool:
        watch = pool.submit(client.read, KvList("app/"), index=index, wait=TIMEOUT_S)
        sync(cli, file, {"same": 1, "edit": 1, "old": 1}, "app", "--apply", "--prune")
        sync(cli, file, {"same": 1, "edit": 2, "new": 2}, "app", "--apply", "--prune")
        seen = {pair.key: pair.value for pair in watch.result().value.pairs}
    assert seen == {"app/same": b"1", "app/edit": b"2", "app/new": b"2"}
    after = client.read(KvGet("app/same"))
    assert (after.index, after.value) == (same.index, same.value)


def test_concurrent_writes_survive(cluster: ServerCluster, client: Client, tmp_path: Path) -> None:
    desired = {"app/edit": b"ours", "app/new": b"ours"}
    client.kv_put("app/edit", "1")
    client.kv_put("app/old", "1")
    with closing(Link(resolve({}, cluster.environment, tmp_path / "none", tmp_path / "none"))) as link:
        for key in ("app/edit", "app/new", "app/old"):
            plan = make_plan(desired, client.kv_list("app/"), prune=True)
            client.kv_put(key, "theirs")
            before = stored(client)
            with pytest.raises(ConflictError, match=f"nothing was changed: .*{key}"):
                apply(link, [plan.changes])
            assert stored(client) == before

        first, second, deletion = make_plan(desired, client.kv_list("app/"), prune=True).changes
        client.kv_put("app/late", "theirs")
        with pytest.raises(ConflictError, match="2 of 3 changes were applied"):
            apply(link, [[first, second], [first]])
        apply(link, [[deletion]])
    assert stored(client) == {**desired, "app/late": b"theirs"}


def test_prefix_may_span_raft_groups(tmp_path: Path) -> None:
    with Cluster(1) as cluster, cluster.client(timeout=TIMEOUT_S) as client:
        cli = Cli(
            clean_environment(tmp_path, COORD_SERVERS=cluster.servers[0].address, COORD_TIMEOUT_S=f"{TIMEOUT_S:g}")
        )
        file = tmp_path / "app.json"
        cli("group", "add", "hot", "--prefix", "app/hot/")
        sync(cli, file, {"a": 1, "hot": {"a": 1, "b": 1}}, "app", "--apply")
        sync(cli, file, {"a": 2, "hot": {"a": 2}}, "app", "--apply", "--prune")
        assert stored(client) == {"app/a": b"2", "app/hot/a": b"2"}
