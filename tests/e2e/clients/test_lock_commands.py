"""Tests locks, elections and transactions of the library and of coordctl against a real server."""

import json
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from coordd.client import Client, WantedLock, request_types
from coordd.client.recipes.changes import begin
from coordd.client.transactions import get, if_key, put
from coordd.errors import ConflictError, InvalidError, LockLostError, NotFoundError, TimedOutError
from coordd.messages.command import CreateSession, DestroySession, KvPut, Step
from coordd.messages.keyspace import lease_session
from coordd.messages.query import Transacted
from coordd.testing import Cluster
from tests.support import fork_server
from tests.support.cluster import get_value
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.unit.cli.small_cluster import coordctl

TTL = 3600.0
"""Long enough not to expire on a stalled machine."""

Run = Callable[..., tuple[int, str]]


@pytest.fixture
def run(coordd_server: Cluster) -> Run:
    def begin(*arguments: str, stdin: bytes = b"") -> tuple[int, str]:
        environment = coordd_server.environment | {"COORD_TIMEOUT_S": "60"}
        done = coordctl(*arguments, environment=environment, stdin=stdin)
        # On a busy machine this line can appear even for a free lock.
        errors = [line for line in done.stderr.splitlines(keepends=True) if not line.startswith("waiting for lock")]
        return done.returncode, done.stdout + "".join(errors)

    return begin


def test_shared_holder_can_upgrade_and_downgrade(client: Client) -> None:
    first, second = client.lock("data", shared=True, ttl=TTL), client.lock("data", shared=True, ttl=TTL)
    first.acquire()
    second.acquire()
    with pytest.raises(ConflictError):
        first.upgrade(wait=0)
    with pytest.raises(TimedOutError):
        first.upgrade(wait=0.3)
    before = first.token
    first.check()
    releasing = threading.Timer(0.3, second.release)
    releasing.start()
    first.upgrade()
    releasing.join()
    assert first.token > before
    with pytest.raises(ConflictError), client.lock("data", shared=True, wait=0, ttl=TTL):
        pass
    first.downgrade()
    with client.lock("data", shared=True, wait=0, ttl=TTL):
        first.release()


def test_several_locks_are_taken_together_or_not_at_all(client: Client, run: Run) -> None:
    with client.lock("b", ttl=TTL) as other:
        with pytest.raises(ConflictError, match="'b' is held"), client.locks(["a", "b"], wait=0):
            pass
        with client.lock("a", wait=0, ttl=TTL):
            pass
        assert other.token
    with client.locks(["a", "b"], purpose="moving", ttl=TTL) as both:
        assert set(both.tokens) == {"a", "b"}
        status, output = run("lock", "list", "-o", "json")
        assert status == 0
        assert [(row["name"], row["holders"][0]["purpose"]) for row in json.loads(output)] == [
            ("a", "moving"),
            ("b", "moving"),
        ]
    with client.locks([f"{number:0128}" for number in range(32)], ttl=TTL) as maximum:
        assert len(maximum.tokens) == 32
    assert run("lock", "a", "--also", "b", "--ttl", "1h", "--", "sh", "-c", "echo $COORD_LOCK_NAME") == (0, "a\n")


def test_locks_taken_together_are_not_upgraded(client: Client) -> None:
    with client.locks([WantedLock("a", shared=True), WantedLock("b", shared=True)], ttl=TTL) as both:
        tokens = both.tokens
        for change in (both.upgrade, both.downgrade):
            with pytest.raises(InvalidError, match="taken together"):
                change()
        assert both.tokens == tokens


def test_only_locks_of_one_client_share_a_session(client: Client, coordd_server: Cluster) -> None:
    with (
        client.lock("x", ttl=TTL) as held,
        coordd_server.client(timeout=TIMEOUT_S) as other,
        pytest.raises(InvalidError, match="another client"),
    ):
        other.lock("y", same_session_as=held)


def test_lock_outlives_another_lock_of_its_session(client: Client) -> None:
    first = client.lock("x", ttl=TTL)
    with pytest.raises(LockLostError):
        client.lock("y", same_session_as=first)
    first.acquire()
    with client.lock("y", same_session_as=first, ttl=TTL, shared=True) as second:
        first.release()
        with client.lock("x", wait=0, ttl=TTL), pytest.raises(ConflictError):
            client.lock("y", wait=0).acquire()
        client.kv_put("k", "v", fence=second.fence)
        second.release()
        with pytest.raises(LockLostError):
            second.upgrade()
    with pytest.raises(NotFoundError):
        client.renew_session(second.session)


def test_session_cannot_acquire_a_lock_twice(client: Client) -> None:
    """Otherwise the inner block would release the lock without the outer block noticing."""
    with client.lock("x", ttl=TTL) as held:
        for again in (client.lock("x", same_session_as=held), client.lock("x", same_session_as=held, shared=True)):
            with pytest.raises(InvalidError, match="already held by this session"):
                again.acquire()
            again.release()
        with client.lock("y", same_session_as=held, ttl=TTL), pytest.raises(InvalidError):
            client.lock("y", same_session_as=held, wait=0).acquire()
        with client.lock("y", same_session_as=held, ttl=TTL):
            client.kv_put("k", "v", fence=held.fence)


def test_semaphore_shared_with_consul_has_no_fencing_token(client: Client) -> None:
    with client.lock("pool", limit=2, ttl=TTL) as lock:
        with pytest.raises(InvalidError, match="fenced"):
            _ = lock.fence
        lock.check()


def test_fence_refused_in_a_transaction_marks_the_lock_lost(client: Client, run: Run) -> None:
    held = client.lock("job", ttl=TTL)
    held.acquire()
    fence = held.fence
    for refused_for_another_reason in (
        (Step(change=DestroySession(held.session)), put("a", "1", fence=fence)),  # rolled back
        (if_key("a", exists=True), put("a", "1", fence=fence)),
        (Step(if_key("a", exists=True).expect, KvPut("a", b"1", fence=fence)),),
        (Step(change=KvPut("a", b"1", cas=7, fence=fence)),),
    ):
        result = client.ask(request_types.transact(refused_for_another_reason))
        assert isinstance(result, Transacted)
        assert result.errors
        held.check()
    assert run("lock", "release", "job", "--reason", "repair")[0] == 0
    held.check()  # the holder has not been notified yet
    with pytest.raises(ConflictError, match="is not held"):
        client.transact((get("a"), put("b", "1"), put("a", "1", fence=fence)))
    with pytest.raises(LockLostError, match="was refused"):
        held.check()
    held.release()


def test_wait_that_would_deadlock_is_refused(client: Client, run: Run) -> None:
    with client.lock("x", ttl=TTL) as x, client.lock("y", ttl=TTL) as y, ThreadPoolExecutor() as threads:
        crossing = threads.submit(client.lock("x", same_session_as=y, wait=300).acquire)
        wait_for(lambda: run("lock", "graph")[1].count("process") == 2, "one waiting")
        with pytest.raises(ConflictError), client.lock("y", same_session_as=x, detect_deadlock=True):
            pass
        x.check()
        with pytest.raises(TimedOutError):
            client.lock("y", same_session_as=x, wait=0.3).acquire()
        closing = threads.submit(client.lock("y", same_session_as=x, wait=300).acquire)
        wait_for(lambda: "they wait for each other" in run("lock", "graph")[1], "a deadlock")
        x.release()
        crossing.result()
        y.release()
        closing.result()


def test_forced_release_reports_its_reason_to_the_holder(client: Client, run: Run) -> None:
    held = client.lock("job", ttl=TTL, purpose="report")
    held.acquire()
    fence = held.fence
    assert run("lock", "release", "job")[0] == 2  # without a reason
    assert run("lock", "release", "job", "--reason", "repair", "--token", "1")[0] == 3
    assert run("lock", "release", "job", "--reason", "repair")[0] == 0
    with pytest.raises(ConflictError):
        client.kv_put("report", "late", fence=fence)
    assert held.lost.wait(TIMEOUT_S)
    with pytest.raises(LockLostError):
        held.check()
    held.release()
    status, output = run("lock", "info", "job")
    assert status == 0
    assert "lost it: repair" in output
    assert "(report)" in output
    assert run("lock", "info", "nobody")[0] == 3


def test_waiting_command_reports_the_holder(client: Client, coordd_server: Cluster) -> None:
    command = [sys.executable, "-m", "coordd_cli.main", "lock", "list", "--ttl", "1h", "--", "echo", "mine"]
    with client.lock("list", purpose="cleaning", ttl=TTL):
        waiting = subprocess.Popen(
            command, env=coordd_server.environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
        assert waiting.stderr is not None
        status = next(line for line in waiting.stderr if "place 1 of 1" in line)
        assert "waiting for lock 'list': place 1 of 1, held by " in status
        assert "(cleaning)" in status
    assert waiting.communicate()[0] == "mine\n"


def test_holder_of_a_semaphore_shared_with_consul_is_not_denied(client: Client, run: Run) -> None:
    """The servers store these holders only as keys."""
    where = "`coordctl kv get pool/.lock` shows the sessions that hold it"
    with client.lock("pool", ttl=TTL):
        pass
    with client.lock("pool", limit=2, ttl=TTL):
        for command in (["info", "pool"], ["release", "pool", "--reason", "repair"]):
            status, output = run("lock", *command)
            assert (status, where in output) == (1, True), output
    assert run("lock", "info", "pool")[0] == 0


def test_lock_once_runs_each_turn_once(run: Run) -> None:
    line = ("lock", "nightly", "--ttl", "1h", "--once", "monday", "--", "sh", "-c")
    assert run(*line, "exit 3")[0] == 1
    assert run(*line, "echo done") == (0, "done\n")
    assert run(*line, "echo done") == (0, "nightly: monday has been done\n")


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_election_fails_over_when_the_leader_dies_or_stalls(
    client: Client, coordd_server: Cluster, run: Run, number: signal.Signals
) -> None:
    seen: list[bytes | None] = []

    def observe() -> None:
        with coordd_server.client(timeout=TIMEOUT_S) as observer:
            for leader in observer.observe("main"):
                seen.append(leader and leader.value)
                if leader and leader.value == b"second":
                    return

    watching = threading.Thread(target=observe, daemon=True)
    watching.start()
    arguments = ("elect", "main", "--value", "first", "--ttl", "12s", "--", "sleep", "600")
    first = fork_server.start("coordctl", arguments, coordd_server.environment)
    try:
        wait_for(lambda: run("elect", "main") == (0, "first\n"), "the first leading")
        wait_for(lambda: b"first" in seen, "the observer seeing it")
        first.send_signal(number)
        with client.election("main", "second", ttl=TTL) as election:
            assert run("elect", "main") == (0, "second\n")
            watching.join()
            election.proclaim("still second")
            assert run("elect", "main") == (0, "still second\n")
        assert [value for value in seen if value] == [b"first", b"second"]
        assert run("elect", "main")[0] == 3
    finally:
        first.send_signal(signal.SIGCONT)
        first.kill()


@pytest.mark.parametrize("value", ["10.0.0.1:4000", ""])
def test_leader_proclaims_again_after_its_key_is_deleted(client: Client, value: str) -> None:
    with client.election("main", value, ttl=TTL) as election:
        for _ in range(2):
            client.kv_delete("main/.lock")
            leader = wait_for(lambda: client.leader("main"), "the leader to proclaim again")
            assert leader == (value.encode(), election.session)
        election.check()
    assert client.leader("main") is None


@pytest.fixture
def lease(client: Client) -> str:
    """Return the session of an etcd lease."""
    client.follow(begin("", None))  # etcd's locks need the watch history
    session = lease_session("5")
    client.write(CreateSession(session, "", "etcd", int(TTL * 1000), 0, "delete", node_checks=()))
    return session


def test_leader_among_etcd_clients_is_shown(client: Client, lease: str, run: Run) -> None:
    assert client.kv_put("main/5", "h1", acquire=lease).ok
    status, output = run("elect", "main")
    assert (status, "etcdctl elect main --listen" in output) == (3, True)
    status, output = run("lock", "info", "main")
    assert (status, " etcd " in output) == (0, True)


def test_semaphore_shared_with_consul_excludes_etcd_clients(client: Client, lease: str) -> None:
    """etcd's clients wait only for older keys, and hold the lock if there are none."""
    with client.lock("pool", limit=3, ttl=TTL) as first:
        assert client.kv_put("pool/5", "", acquire=lease).ok
        with client.lock("pool", limit=3, wait=0, ttl=TTL):
            first.check()
    with pytest.raises(ConflictError, match="exclusive lock"):
        client.lock("pool", limit=3, ttl=TTL).acquire()
    assert client.kv_keys("pool/") == ("pool/5",)


def test_txn_command_is_atomic_and_validates_its_input(client: Client, run: Run) -> None:
    index = client.kv_put("limit", "10").index
    good = (f"if key limit {index}", "if service h1/web absent", "put limit 11", 'put other "two words"', "get limit")
    status, output = run("txn", *good, "-o", "json")
    assert (status, json.loads(output)["keys"][0]["value"]) == (0, "11")
    status, output = run("txn", *good)
    assert status == 1
    assert "'if key limit" in output
    assert get_value(client, "other") == b"two words"
    assert run("txn", "if key new 0", "put new 1")[0] == 0
    assert run("txn", "if key new 0", "put new 2")[0] == 1
    with client.lock("l", ttl=TTL) as lock:
        assert run("txn", stdin=f"if lock l:{lock.token}\ndelete other\n".encode())[0] == 0
        assert run("txn", f"if lock l:{lock.token + 1}", "put limit 12")[0] == 1
        assert run("txn", f"if lock l:{lock.token}", "get limit")[0] == 2
    status, output = run("txn", stdin=b"put big " + b"x" * 600_000)
    assert (status, len(output) < 1000) == (1, True)
    assert run("txn", stdin="get limit\r\n".encode("utf-8-sig"))[0] == 0  # as Windows saves a file
    status, output = run("txn", stdin="put name Müller\n".encode("cp1252"))
    assert (status, "UTF-8" in output) == (2, True)
    for wrong in ("nonsense", "if key x maybe", 'put "a', "put a 'b", "deregister web", "if lock l", ""):
        assert run("txn", wrong)[0] == 2, wrong
    assert run("txn", stdin=b"\n")[0] == 2


@pytest.mark.parametrize(
    ("typed", "stored"),
    [
        ('{"limit":5}', '{"limit":5}'),
        ("it's", "it's"),
        (r"C:\temp\new", r"C:\temp\new"),
        ('a="b"', 'a="b"'),
        ("'two words'", "two words"),
        (r'"a \"b\" \d"', r'a "b" \d'),
        (shlex.quote('it\'s {"a": 1}\n\\'), 'it\'s {"a": 1}\n\\'),
        ("''", ""),
        (r"a\.b", None),
        (r"\{\"limit\":5\}", None),
        ("'a'b' c", None),
        ('{"limit": 5}', None),
    ],
)
def test_txn_command_stores_a_value_verbatim_or_refuses_it(
    client: Client, run: Run, typed: str, stored: str | None
) -> None:
    assert run("txn", f"put typed {typed}")[0] == (0 if stored is not None else 2)
    pair = client.kv_get("typed")
    assert (None if pair is None else pair.value.decode()) == stored
