"""Tests that `run_once` and `coordctl lock --once` run each turn once, even for late hosts and across versions."""

from collections.abc import Callable, Iterator
from concurrent.futures import Future

import pytest

from coordd.client import Client, KvList, run_every, run_once
from coordd.client.recipes.runs import are_done, with_turn
from coordd.errors import InvalidError
from coordd.messages.query import KvPair
from coordd.testing import Cluster
from tests.support.waiting import wait_for
from tests.unit.cli.small_cluster import coordctl


def test_late_host_repeats_no_turn(client: Client, coordd_server: Cluster) -> None:
    done = []
    for turn in ("21", "22", "21", "22", "20", "22", "21", "20"):
        run_once(client, "nightly", turn, lambda _, turn=turn: done.append(turn), ttl=3600)
    assert done == ["21", "22", "20"]
    for turn in ("22", "23", "21", "23"):
        line = ("lock", "nightly", "--ttl", "1h", "--once", turn, "--", "echo", "working")
        ran = coordctl(*line, environment=coordd_server.environment)
        assert ("working" in ran.stdout) == (turn not in done), ran.stderr
        done.append(turn)


def test_turn_that_cannot_be_encoded_is_not_run(client: Client, coordd_server: Cluster) -> None:
    line = ("lock", "nightly", "--once", "\udcff", "--", "echo", "working")
    ran = coordctl(*line, environment=coordd_server.environment)
    assert (ran.returncode, ran.stdout, "Traceback" in ran.stderr) == (2, "", False), ran.stderr
    with pytest.raises(InvalidError):
        run_once(client, "nightly", "\udcff", lambda _: pytest.fail("begun"))


def test_turns_are_compatible_with_an_earlier_version(client: Client) -> None:
    """The earlier version knows only the key NAME/.done."""

    def run(turn: str) -> bool:
        return run_once(client, "job", turn, lambda _: None, ttl=3600)

    def run_earlier_version(turn: str) -> bool:
        last = client.kv_get("job/.done")
        return (last is None or last.value != turn.encode()) and client.kv_put("job/.done", turn).ok

    assert run("1")
    assert not run_earlier_version("1")
    assert run_earlier_version("2")
    assert [run("1"), run("2"), run("3"), run("2")] == [False, False, True, False]
    assert not run_earlier_version("3")


def test_deleting_the_done_key_forgets_all_turns(client: Client) -> None:
    for _ in range(2):
        assert run_once(client, "job", "1", lambda _: None, ttl=3600)
        assert run_once(client, "job", "2", lambda _: None, ttl=3600)
        assert not run_once(client, "job", "1", lambda _: None, ttl=3600)
        client.kv_delete("job/.done")


async def coroutine(_: object) -> None:
    pytest.fail("begun")


def generator(_: object) -> Iterator[None]:
    yield


class Awaitable:
    def __init__(self, _: object) -> None:
        pass

    def __await__(self) -> Iterator[None]:
        yield


@pytest.mark.parametrize("work", [coroutine, generator, Awaitable, lambda _: Future()])
def test_job_that_has_not_run_is_not_recorded(client: Client, work: Callable[[object], object]) -> None:
    def decorated(lock: object) -> object:
        return work(lock)

    with pytest.raises(InvalidError, match="work returned"):
        run_once(client, "job", "1", decorated, ttl=3600)
    with pytest.raises(InvalidError, match="work returned"):
        run_every(client, "job", 60, decorated, ttl=3600)
    assert run_once(client, "job", "1", lambda lock: lock.token, ttl=3600)


def test_callback_that_returns_a_coroutine_is_logged(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    subscription = client.subscribe(KvList("app/"), lambda view: coroutine(view))
    wait_for(lambda: "returned a coroutine, which has not run" in caplog.text, "the error")
    subscription.close()


def test_remembered_turns_are_bounded() -> None:
    done: tuple[str, ...] = ()
    for number in range(1500):
        done = remembered(done, str(number))
    assert done == tuple(map(str, range(500, 1500)))
    assert remembered(done, "x" * 100_000) == ("x" * 100_000,)


def remembered(done: tuple[str, ...], turn: str) -> tuple[str, ...]:
    return are_done(pair(turn.encode()), pair(with_turn(done, turn)))


def pair(value: bytes) -> KvPair:
    return KvPair("key", value, 0, 1, 1, 0, 1)
