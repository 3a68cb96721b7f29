"""Programs and commands go on while their token is replaced and deleted. They have restricted tokens."""

import asyncio
import inspect
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from coordd.client import Client, KvGet, connect, connect_async
from coordd.messages.query import ListLocks
from coordd.processes.children import clean_environment
from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.pages import snippet
from tests.support.launchers import python_command
from tests.support.waiting import TIMEOUT_S, eventually, wait_for

pytestmark = pytest.mark.xdist_group("token_files")

RULES = '{"key_prefix": {"app/": "write"}, "lock_prefix": {"app/": "write"}}'


class Site:
    def __init__(self, manual: ManualCluster, root: Client) -> None:
        self.agent, self.root, self.file = manual.agents[0], root, manual.report_token
        self._manual = manual

    def rotate(self) -> None:
        self._manual.shell(snippet("access.md", "Rotate a token"))

    def waiters(self, name: str) -> int:
        return sum(len(lock.waiters) for lock in self.root.read(ListLocks(name)).value.locks)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with ManualCluster(tmp_path_factory.mktemp("tokens")) as manual:
        manual.install()
        manual.shell(f"coordctl acl policy write report '{RULES}'")
        with manual.client() as root:
            yield Site(manual, root)


async def call(method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    result = await asyncio.to_thread(method, *arguments, **options)
    return await result if inspect.isawaitable(result) else result


@pytest.mark.parametrize("create", [connect, connect_async])
@pytest.mark.parametrize("variable", ["COORD_HTTP", "COORD_AGENT"])
async def test_calls_waits_and_locks_survive_rotations(site: Site, create: Any, variable: str) -> None:
    address = site.agent.http if variable == "COORD_HTTP" else str(site.agent.socket)
    name = f"app/{create.__name__}-{variable}"
    with closing(create({variable: address, "COORD_TOKEN_FILE": str(site.file)}, timeout=TIMEOUT_S)) as client:
        index = (await call(client.kv_put, name, b"1")).index
        blocked = asyncio.create_task(call(client.read, KvGet(name), index=index, wait=TIMEOUT_S))
        held, waiting = client.lock(name, ttl=600), client.lock(name, ttl=600)
        await call(held.acquire)
        granted = asyncio.create_task(call(waiting.acquire))
        await eventually(lambda: site.waiters(name))
        for _ in range(3):
            site.rotate()
            assert await call(client.renew_session, held.session) == 600
        await call(client.kv_put, name, b"2", fence=held.fence)
        assert (await blocked).value.pairs[0].value == b"2"
        site.rotate()
        await call(held.release)
        await granted
        await call(waiting.release)


@pytest.mark.parametrize("variable", ["COORD_TOKEN_FILE", "CONSUL_HTTP_TOKEN_FILE"])
def test_long_running_commands_survive_a_rotation(site: Site, tmp_path: Path, variable: str) -> None:
    name, environment = f"app/{variable}", {"COORD_HTTP": site.agent.http, variable: str(site.file)}
    (tmp_path / "in").write_text(f'{{{{ key("{name}") }}}}')
    site.root.kv_put(name, b"before")

    def has(file: str, text: str) -> bool:
        return (tmp_path / file).exists() and text in (tmp_path / file).read_text()

    with ExitStack() as stack:

        def start(*arguments: str) -> subprocess.Popen[bytes]:
            command, env = python_command("coordctl", arguments), clean_environment(tmp_path, **environment)
            process = stack.enter_context(subprocess.Popen(command, env=env, cwd=tmp_path))
            stack.callback(process.terminate)
            return process

        lock = start("lock", name, "--", "sh", "-c", "echo up > job; until [ -e stop ]; do sleep 0.1; done")
        start("template", "in:out")
        start("watch", "kv", name, "--", "sh", "-c", "echo run >> runs")
        wait_for(lambda: has("job", "up") and has("out", "before") and has("runs", "run"), "the commands to start")
        site.rotate()
        site.root.kv_put(name, b"after")
        wait_for(lambda: has("out", "after") and has("runs", "run\nrun"), "the change")
        (tmp_path / "stop").touch()
        assert lock.wait(TIMEOUT_S) == 0
        assert not any(lock.holder for lock in site.root.read(ListLocks(name)).value.locks)
