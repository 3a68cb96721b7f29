"""Runs the manual's recipes for a list of keys and its changes, over HTTP and with a token that may only read them."""

import itertools
import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from coordd.client import Client, CompactedError, DeniedError, HttpClient
from coordd.client.request_types import ClientRequest
from coordd.messages.client import Read
from coordd.messages.keyspace import SetHistory
from tests.support.agents import AgentProcess, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.unit.cli.support import running

pytestmark = pytest.mark.xdist_group("changes_recipes")

DOCS = Path(__file__).parents[3] / "docs"
RULES = 'key_prefix "orders/" { policy = "read" } key "one" { policy = "read" }'


@dataclass
class Shop:
    cluster: ServerCluster
    agent: AgentProcess
    root: Client
    directory: Path
    numbers: Iterator[int] = field(default_factory=itertools.count)
    last_key: str = ""

    def operate(self, *arguments: str | Path) -> None:
        run_coordctl(self.cluster, "--token-file", self.directory / "root.token", *arguments)

    def reader(self) -> HttpClient:
        return HttpClient(self.agent.http, token_file=self.directory / "reader.token", timeout=TIMEOUT_S)

    @property
    def environment(self) -> dict[str, str]:
        return {key: value for key, value in os.environ.items() if not key.startswith("COORD_")} | {
            "COORD_HTTP": self.agent.http,
            "COORD_TOKEN_FILE": str(self.directory / "reader.token"),
            "XDG_CONFIG_HOME": str(self.directory),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }

    def keys(self) -> dict[str, bytes]:
        return {pair.key: pair.value for pair in self.root.kv_list("orders/")}

    def put(self) -> None:
        self.last_key = f"orders/{next(self.numbers)}"
        self.root.kv_put(self.last_key, b"new")

    def delete(self) -> None:
        self.root.kv_delete(self.last_key)

    def pause(self) -> None:
        pass

    def new_history(self) -> None:
        self.root.write(SetHistory(enabled=False))
        self.put()
        self.root.write(SetHistory())

    def restore(self) -> None:
        self.operate("backup", "restore", self.directory / "saved.snap", "--yes")


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    directory = tmp_path_factory.mktemp("shop")
    with ServerCluster(directory / "cluster", 1) as cluster:
        cluster.bootstrap()
        run_coordctl(cluster, "acl", "bootstrap", "--out", root := directory / "root.token")
        with AgentProcess(cluster, "h1") as agent, cluster.client(token=root.read_text().strip()) as client:
            agent.configure(f'token_file = "{root}"')
            agent.start(registers=False)
            shop = Shop(cluster, agent, client, directory)
            shop.operate("acl", "policy", "write", "reader", RULES)
            shop.operate("acl", "token", "create", "--policy", "reader", "--out", directory / "reader.token")
            shop.operate("operator", "history", "on")
            shop.put()
            shop.operate("backup", "save", directory / "saved.snap")
            yield shop


def example(page: str, language: str, containing: str) -> str:
    blocks = re.findall(rf"```{language}\n(.*?)```", (DOCS / page).read_text(), re.DOTALL)
    (block,) = (block for block in blocks if containing in block)
    return str(block)


class CaughtUpError(Exception):
    """Stops the endless loop of the recipe."""


@pytest.mark.parametrize("invalidate", [Shop.new_history, Shop.restore])
@pytest.mark.parametrize(("writes", "pauses"), [(1, 0), (1, 3), (2, 2), (3, 1), (3, 2), (5, 1)])
def test_python_recipe_equals_the_keys(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, invalidate: Callable[[Shop], None], writes: int, pauses: int
) -> None:
    """One step runs before each request of the recipe."""
    steps = [*[Shop.put] * writes, invalidate, *[Shop.pause] * pauses, Shop.put, Shop.put, Shop.delete, Shop.put]
    client = shop.reader()
    ask = client.ask

    def disturbed(request: ClientRequest[Any]) -> Any:
        if isinstance(request.body, Read) and steps:
            if (step := steps.pop(0)) is Shop.pause and request.body.index:
                step = Shop.put  # a blocking query would only wait
            step(shop)
        return ask(request)

    def compare(orders: dict[str, bytes]) -> None:
        if not steps and shop.last_key in orders:
            assert orders == shop.keys()
            raise CaughtUpError

    monkeypatch.setattr(client, "ask", disturbed)
    monkeypatch.setattr("coordd.client.connect", lambda: client)
    with pytest.raises(CaughtUpError):
        exec(example("reference/python-clients.md", "python", "except CompactedError"), {"print": compare})


@pytest.mark.parametrize("invalidate", [Shop.new_history, Shop.restore])
@pytest.mark.parametrize("since", [str, int, lambda hint: int(hint) - 1], ids=["hint", "int", "minus_one"])
def test_hint_resumes_at_the_next_write(
    shop: Shop, invalidate: Callable[[Shop], None], since: Callable[[str], Any]
) -> None:
    invalidate(shop)
    with shop.reader() as client:
        with pytest.raises(CompactedError) as raised:
            next(client.changes("orders/", since=1))
        shop.put()
        first = shop.last_key
        shop.put()
        assert next(client.changes("orders/", since=since(raised.value.hint))).events[0].pair.key == first


@contextmanager
def shell(shop: Shop, directory: Path, line: str) -> Iterator[subprocess.Popen[bytes]]:
    with (directory / "out").open("wb") as out:
        process = subprocess.Popen(
            ["sh", "-c", f"exec {line}"], env=shop.environment, cwd=directory, stdout=out, stderr=subprocess.PIPE
        )
    with process:
        try:
            yield process
        finally:
            process.kill()


def printed(directory: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (directory / "out").read_text().split("\n")[:-1]]


@pytest.mark.needs("jq")
@pytest.mark.parametrize("invalidate", [None, Shop.new_history, Shop.restore])
def test_shell_recipe_equals_the_keys(shop: Shop, tmp_path: Path, invalidate: Callable[[Shop], None] | None) -> None:
    list_line, watch_line = example("watches.md", "sh", "orders.json").splitlines()

    def list_keys() -> set[str]:
        with shell(shop, tmp_path, list_line) as process:
            assert process.wait(TIMEOUT_S) == 0
        return {pair["key"] for pair in json.loads((tmp_path / "orders.json").read_text())}

    shop.put()
    keys = list_keys()
    shop.delete()
    if invalidate:
        invalidate(shop)
        with shell(shop, tmp_path, watch_line) as process:
            (index,) = re.findall(r"watch from revision (\d+)", process.communicate(timeout=TIMEOUT_S)[1].decode())
        keys, watch_line = list_keys(), f"{watch_line.partition('--since')[0]} --since {index}"
    shop.put()
    with shell(shop, tmp_path, watch_line):
        shop.put()
        wait_for(lambda: any(change["id"] == shop.last_key for change in printed(tmp_path)), "the last change")
    for change in printed(tmp_path):
        (keys.discard if change["change"] == "removed" else keys.add)(change["id"])
    assert keys == shop.keys().keys()


def test_denial_of_the_first_follower_names_the_operators_command(shop: Shop) -> None:
    shop.root.write(SetHistory(enabled=False))
    try:
        with shop.reader() as client, pytest.raises(DeniedError, match="coordctl operator history on"):
            next(client.changes("orders/"))
    finally:
        shop.root.write(SetHistory())


def test_watch_of_one_key_needs_only_that_key(shop: Shop, tmp_path: Path) -> None:
    since = shop.root.kv_put("one-more", b"").index
    shop.root.kv_put("one-more", b"hidden")
    shop.root.kv_put("one", b"1")
    with running(shop.environment, tmp_path, "watch", "kv", "one", "--changes", "--json", "--since", str(since)):
        assert [change["id"] for change in wait_for(lambda: printed(tmp_path), "the change")] == ["one"]


def test_watch_waits_for_an_agent_that_is_down_at_its_start(shop: Shop, tmp_path: Path) -> None:
    since = shop.root.kv_put("orders/early", b"").index
    shop.agent.kill()
    watch = ("watch", "kv", "orders/*", "--changes", "--json", "--since", str(since))
    with running(shop.environment | {"COORD_TIMEOUT_S": "1"}, tmp_path, *watch) as (stderr, _):
        shop.put()
        wait_for(stderr.read_text, "the report of the outage")
        shop.agent.start(registers=False)
        assert wait_for(lambda: printed(tmp_path), "the change")[0]["id"] == shop.last_key
