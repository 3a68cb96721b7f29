"""Transactions and fenced writes across Raft groups, with real servers and ACLs enabled."""

import json
import tomllib
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from coordd.client import Client, request_types
from coordd.client import transactions as txn
from coordd.errors import ConflictError, DeniedError
from coordd.messages import command as c
from coordd.messages.groups import Groups, ListGroups
from coordd.messages.query import Keys, KvGet, KvPairs, ReadPart, ReadTransaction, Transacted
from coordd.messages.two_phase import ListIntents, PauseCommits, ResolveIntent, ResumeCommits
from coordd.testing import Cluster
from tests.e2e.groups import bank
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.xdist_group("two-phase")

RULES = {"key_prefix": {"": "read", "a/mine": "write", "b/mine": "write", "b/secret": "deny"}}


class GroupDeployment:
    """One server with the groups a and b, and an agent."""

    def __init__(self, stack: ExitStack) -> None:
        self.cluster = stack.enter_context(Cluster(1))
        self.agent = stack.enter_context(self.cluster.agent())
        self.admin = ""
        self.admin = json.loads(self.run("acl", "bootstrap", "-o", "json"))["secret"]
        self.run("acl", "policy", "put", "app", json.dumps(RULES))
        self.app = json.loads(self.run("acl", "token", "create", "--policy", "app", "-o", "json"))["secret"]
        for group in "ab":
            self.run("group", "add", group, "--prefix", f"{group}/")
        self.client = stack.enter_context(self.cluster.client(token=self.admin, timeout=TIMEOUT_S))

    def run(self, *arguments: str | Path) -> str:
        output = bank.coordctl(self.cluster, self.admin, *arguments)
        assert output is not None
        return output

    def value(self, key: str) -> bytes | None:
        pair = self.client.kv_get(key)
        return None if pair is None else pair.value

    def in_group(self, name: str, token: str) -> Client:
        groups = self.client.read(ListGroups()).value
        assert isinstance(groups, Groups)
        (group,) = (group for group in groups.groups if group.name == name)
        return Client(
            [f"{server.address}@{server.public_key}" for server in group.servers], token=token, timeout=TIMEOUT_S
        )

    def secret(self, name: str) -> str:
        """Return the secret that a group shares with the root cluster, from its server's settings."""
        (config,) = self.cluster.servers[0].data.glob(f"groups/{name}-*/server.toml")
        return str(tomllib.loads(config.read_text())["first_cluster"]["token"])

    def consul(self, *operations: dict[str, Any]) -> tuple[int, Any]:
        body = json.dumps([{"KV": operation} for operation in operations]).encode()
        url = f"http://{self.agent.host}:{self.agent.http_port}/v1/txn"
        request = urllib.request.Request(url, body, {"X-Consul-Token": self.admin}, method="PUT")
        try:
            with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
                return response.status, json.load(response)
        except urllib.error.HTTPError as error:
            with error:
                return error.code, json.load(error)


@pytest.fixture(scope="module")
def deployment() -> Iterator[GroupDeployment]:
    with ExitStack() as stack:
        yield GroupDeployment(stack)


def transacted(client: Client, *steps: c.Step) -> Transacted:
    """Run an idempotent transaction, and repeat it if a slow reply has lost its results."""
    results = (client.transact(steps) for _ in range(5))
    return next(result for result in results if isinstance(result, Transacted))


def test_all_steps_take_effect_or_none(deployment: GroupDeployment) -> None:
    keys = ("a/all", "b/all", "all")
    deployment.run("txn", *(f"put {key} 1" for key in keys))
    for condition in keys:
        result = transacted(
            deployment.client, *(txn.put(key, "2") for key in keys), txn.if_key(condition, exists=False)
        )
        assert [(error.step, error.code) for error in result.errors] == [(3, "conflict")]
    assert [deployment.value(key) for key in keys] == [b"1"] * 3


def test_consul_results_have_indexes_for_compare_and_swap(deployment: GroupDeployment) -> None:
    keys = ("b/consul", "consul", "a/consul")
    status, body = deployment.consul(*({"Verb": "set", "Key": key, "Value": "MQ=="} for key in keys))
    assert (status, [row["KV"]["Key"] for row in body["Results"]]) == (200, [*keys])
    swaps = [
        {"Verb": "cas", "Key": row["KV"]["Key"], "Value": "Mg==", "Index": row["KV"]["ModifyIndex"]}
        for row in body["Results"]
    ]
    assert deployment.consul(*swaps)[0] == 200
    status, body = deployment.consul(*swaps)
    assert (status, [error["OpIndex"] for error in body["Errors"]]) == (409, [0, 1, 2])
    status, body = deployment.consul(*({"Verb": "get", "Key": key} for key in keys))
    assert (status, [row["KV"]["Value"] for row in body["Results"]]) == (200, ["Mg=="] * 3)
    assert deployment.consul({"Verb": "delete-tree", "Key": ""})[0] == 200
    status, body = deployment.consul({"Verb": "get-tree", "Key": "a"})
    assert (status, body["Results"]) == (200, [])


def test_fenced_writes(deployment: GroupDeployment) -> None:
    client = deployment.client
    with client.lock("fence", ttl=3600) as lock:
        fence = lock.fence
        done = client.kv_put("a/fenced", "1", fence=fence)
        assert not client.kv_put("a/fenced", "2", cas=0, fence=fence).ok
        client.kv_put("b/fenced", "1", fence=fence)
        client.kv_delete("b/fenced", fence=fence)
    with deployment.cluster.client(token=deployment.admin, timeout=TIMEOUT_S) as late:
        with pytest.raises(ConflictError, match="is not held"):
            late.kv_put("a/fenced", "3", fence=fence)
        with pytest.raises(ConflictError, match="is not held"):
            late.transact((txn.delete("a/fenced", fence=fence),))
    assert (done.ok, deployment.value("a/fenced"), deployment.value("b/fenced")) == (True, b"1", None)


def test_sessions_still_cannot_hold_keys_in_a_group(deployment: GroupDeployment) -> None:
    with pytest.raises(ConflictError, match="no session can hold"):
        deployment.client.transact((c.Step(change=c.KvPut("a/held", b"", acquire="session")),))


def test_permissions_cover_every_part(deployment: GroupDeployment) -> None:
    transacted(deployment.client, txn.put("a/open", "1"), txn.put("b/secret", "1"))
    looks = (txn.get("a/open"), c.Step(look=c.Look("key", "b/s", prefix=True)))
    with deployment.cluster.client(token=deployment.app, timeout=TIMEOUT_S) as app:
        with pytest.raises(DeniedError, match="b/other"):
            app.transact((txn.put("a/mine", "1"), txn.put("b/other", "1")))
        assert deployment.value("a/mine") is None
        for result in (transacted(app, txn.put("b/mine", "1"), *looks), app.read(ReadTransaction(looks)).value):
            assert isinstance(result, Transacted)
            assert [pair.key for _, pair in result.keys] == ["a/open"]
        probe = app.read(ReadTransaction((txn.get("a/open"), txn.if_key("b/secret", exists=True)))).value
        assert isinstance(probe, Transacted)
        assert [error.code for error in probe.errors] == ["denied"]
        with pytest.raises(DeniedError):
            app.write(PauseCommits("mine", 1000))


def test_management_token_cannot_send_two_phase_commit_messages(deployment: GroupDeployment) -> None:
    with deployment.in_group("a", deployment.admin) as group:
        for command in (c.PrepareTransaction("t", (txn.put("a/x", ""),)), ResolveIntent("t", 1)):
            with pytest.raises(DeniedError):
                group.write(command)
        for query in (ListIntents(), ReadPart((txn.get("a/x"),))):
            with pytest.raises(DeniedError):
                group.read(query)
    with pytest.raises(DeniedError):
        deployment.client.write(c.DecideTransaction("t", 1, 1, (("a", 1),)))


def test_orphaned_intent_is_aborted_and_only_stale_reads_pass_it(deployment: GroupDeployment) -> None:
    deployment.client.kv_put("a/orphan", "old")
    prepare = c.PrepareTransaction("orphan", (txn.put("a/orphan", "new"),))
    with (
        deployment.in_group("a", deployment.secret("a")) as coordinator,
        deployment.in_group("a", deployment.admin) as group,
    ):
        coordinator.request(request_types.write_body(prepare))  # as a leader that dies after preparing
        stale = group.read(KvGet("a/orphan"), consistency="stale").value
        assert isinstance(stale, KvPairs)
        assert stale.pairs[0].value == b"old"
        assert deployment.value("a/orphan") == b"old"
        assert coordinator.read(ListIntents()).value == Keys(())
        coordinator.request(request_types.write_body(prepare))
        assert deployment.client.kv_put("a/orphan", "later").ok
        assert coordinator.read(ListIntents()).value == Keys(())
    assert deployment.value("a/orphan") == b"later"


def test_commit_pause_delays_only_transactions_across_groups(deployment: GroupDeployment) -> None:
    deployment.client.write(PauseCommits("backup", 60_000))
    with ThreadPoolExecutor(1) as pool:
        held = pool.submit(deployment.client.transact, (txn.put("a/paused", "1"), txn.put("b/paused", "1")))
        transacted(deployment.client, txn.put("a/paused", "0"), txn.put("a/local", "0"))
        assert (deployment.value("a/paused"), held.done()) == (b"0", False)
        assert deployment.client.write(ResumeCommits("backup")).ok
        held.result()
    assert [deployment.value(key) for key in ("a/paused", "b/paused")] == [b"1", b"1"]


def test_conflicting_transactions_all_commit_in_one_order(deployment: GroupDeployment) -> None:
    def write(number: int) -> None:
        keys = ("a/hot", "b/hot") if number % 2 else ("b/hot", "a/hot")
        deployment.client.transact(tuple(txn.put(key, str(number)) for key in keys))

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(write, range(24)))
    first, second = (deployment.client.kv_get(key) for key in ("a/hot", "b/hot"))
    assert first is not None
    assert second is not None
    assert (first.value, first.version, second.version) == (second.value, 24, 24)


def test_transfers_keep_their_sum_under_faults(tmp_path: Path) -> None:
    counts = bank.run(rounds=1, seed=0, directory=tmp_path)
    assert min(counts[outcome] for outcome in ("transferred", "audited", "fenced")) > 0
