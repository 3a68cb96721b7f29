"""Tests the blocking client against scripted servers."""

import _thread
import concurrent.futures
import contextlib
import itertools
import math
import os
import sys
import threading
from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from coordd.client import AsyncClient, Client, connect, request_types, settings
from coordd.client._sync.shell import CacheCallback, begin
from coordd.client.http_client import HttpClient
from coordd.client.protocol import core
from coordd.client.request_types import ClientRequest
from coordd.errors import (
    BusyError,
    ConfigError,
    CoorddError,
    DeniedError,
    InvalidError,
    NoLeaderError,
    OutcomeUnknownError,
    TimedOutError,
    TransportError,
)
from coordd.messages.client import (
    Credit,
    Error,
    InfoRequest,
    Read,
    ReadResult,
    ReplyBody,
    Request,
    ServerInfo,
    Servers,
    Subscribe,
    TransferRequest,
    Unsubscribe,
    View,
    Write,
)
from coordd.messages.codec import MAX_COMMAND_BYTES
from coordd.messages.command import CheckDefinition, CheckStatus, KvPut, ServiceDefinition
from coordd.messages.query import CheckInfo, Health, HealthEntry, KvGet, KvPair, KvPairs, NodeInfo, ServiceInfo
from coordd.transport.clients import ClientSocket, close_context, open_context
from coordd.transport.security import generate
from coordd.types import ServerId
from tests.support.garbage import no_collector
from tests.support.ports import own_ports
from tests.support.waiting import wait_for
from tests.unit.client.fake_server import FakeServer, FakeWrites, command_of, fake_server, listing

PAIR = KvPair("k", b"v", 0, 5, 7, 0, 1)


@pytest.mark.parametrize("library", ["gevent", "eventlet"])
def test_monkey_patched_threads_are_refused(library: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """After `monkey.patch_all()`, a client would wait forever for its own thread."""

    def start_new_thread() -> None: ...

    start_new_thread.__module__ = f"{library}.thread"
    monkeypatch.setattr(_thread, "start_new_thread", start_new_thread)
    with pytest.raises(ConfigError, match=rf"{library} has replaced the threads.*thread=False"):
        Client.from_environment({"COORD_AGENT": "ipc:///none"})


def silent(request: Request) -> None:
    return None


def connected(server: FakeServer) -> None:
    """Wait until the client has connected, so that a short deadline covers only the reply."""
    wait_for(lambda: server.list_requests > 0)


def pair_reader(request: Request) -> ReplyBody:
    return ReadResult(7, KvPairs((PAIR,)))


def test_read_and_write_carry_the_token() -> None:
    machine = FakeWrites()

    def answer(request: Request) -> ReplyBody:
        return pair_reader(request) if isinstance(request.body, Read) else machine.write(request)

    with fake_server(answer) as server, Client([server.target], token="secret") as client:
        assert client.kv_get("k") == PAIR
        assert client.kv_put("k", b"w").index == machine.index
        assert machine.applied == [KvPut("k", b"w")]
        assert {request.token for request in server.seen} == {"secret"}


def test_text_is_stored_as_utf_8() -> None:
    machine = FakeWrites()
    with fake_server(machine.write) as server, Client([server.target]) as client:
        client.kv_put("k", "größer")
        assert machine.applied == [KvPut("k", "größer".encode())]


def instance(id_: str, *statuses: CheckStatus, address: str = "") -> HealthEntry:
    node = NodeInfo("h1", "10.0.0.1", "", {}, {}, 1, 1)
    service = ServiceInfo("h1", ServiceDefinition(id_, "web", address=address, port=80), 1, 1)
    checks = (CheckInfo("h1", CheckDefinition(status, "", status), "web", (), 1, 1) for status in statuses)
    return HealthEntry(node, service, tuple(checks))


def test_instances_are_the_usable_ones_with_their_addresses() -> None:
    health = Health((instance("a", address="10.0.0.9"), instance("b", "passing", "warning"), instance("c", "critical")))
    with fake_server(lambda request: ReadResult(7, health)) as server, Client([server.target]) as client:
        instances = client.instances("web")
    assert [(entry.address, entry.port, entry.status) for entry in instances] == [
        ("10.0.0.9", 80, "passing"),
        ("10.0.0.1", 80, "warning"),
    ]


def test_many_threads_share_one_client_and_one_registration() -> None:
    machine = FakeWrites()
    with fake_server(machine.write) as server, Client([server.target]) as client:
        threads = [
            threading.Thread(target=lambda n=n: [client.kv_put(f"{n}/{i}", b"") for i in range(20)]) for n in range(16)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert len(machine.applied) == len(set(map(str, machine.applied))) == 320
        assert len({request.body.client for request in server.seen if isinstance(command_of(request), KvPut)}) == 1


def test_write_is_retried_with_its_sequence_number_when_the_server_dies() -> None:
    machine = FakeWrites()
    servers: list[FakeServer] = []

    def takes_and_dies(request: Request) -> ReplyBody | None:
        reply = machine.write(request)
        if isinstance(command_of(request), KvPut):
            threading.Thread(target=servers[0].stop).start()
            return None
        return reply

    with (
        fake_server(takes_and_dies) as first,
        fake_server(lambda request: Error("not-leader", "", first.address)) as other,
    ):
        servers.append(first)
        with Client([first.target, other.target]) as client:
            future = threading.Thread(target=lambda: results.append(client.kv_put("k", b"v")))
            results: list[object] = []
            future.start()
            wait_for(lambda: bool(machine.applied))
            other.answer = machine.write
            future.join()
        assert len(machine.applied) == 1
        assert len(results) == 1


@pytest.mark.processes
def test_write_without_deduplication_is_not_retried() -> None:
    with fake_server(silent) as server, Client([server.target], timeout=1.5) as client:
        connected(server)
        with pytest.raises(OutcomeUnknownError):
            client.write(KvPut("k", b"v"), numbered=False)
        with pytest.raises(OutcomeUnknownError):
            client.request(TransferRequest())
        wait_for(lambda: len(server.seen) >= 2)
        assert [type(request.body) for request in server.seen] == [Write, TransferRequest]


@pytest.mark.processes
def test_deadline_reports_an_unreachable_server_or_a_missing_leader() -> None:
    with Client([("127.0.0.1:1", generate().public)], timeout=0.3) as client:
        with pytest.raises(TimedOutError, match=r"127\.0\.0\.1:1$"):  # without advice about keys
            client.kv_get("k")
        with pytest.raises(TimedOutError):
            client.kv_put("k", b"")
    with fake_server(lambda request: Error("no-leader", "")) as server, Client([server.target], timeout=1) as client:

        def reports_no_leader(call: Callable[[], object]) -> bool:
            """Return False if the call timed out before the server's first reply."""
            with pytest.raises((NoLeaderError, TimedOutError)) as error:
                call()
            return error.type is NoLeaderError

        wait_for(lambda: reports_no_leader(lambda: client.kv_get("k")))
        wait_for(lambda: reports_no_leader(lambda: client.kv_put("k", b"")))


def test_error_reply_raises_its_exception_class() -> None:
    with fake_server(lambda request: Error("denied", "no")) as server, Client([server.target]) as client:
        with pytest.raises(DeniedError, match="no"):
            client.kv_get("k")
        with pytest.raises(DeniedError, match="no"):
            client.kv_put("k", b"")
        with pytest.raises(InvalidError, match="bytes"):
            client.kv_put("k", b"x" * (MAX_COMMAND_BYTES + 1))


def test_server_from_the_list_is_trusted_and_used() -> None:
    with fake_server(pair_reader) as later, fake_server(pair_reader) as first:
        first.list = listing(first, later)
        first.answer = lambda request: Error("not-leader", "", later.address)
        with Client([first.target]) as client:
            assert client.kv_get("k") == PAIR
            assert later.seen


def test_invalid_server_in_the_list_is_skipped() -> None:
    with fake_server(pair_reader) as server:
        rows = (
            ServerInfo(ServerId("bad#1"), "", "a-name:8311", server.pair.public, True, False),
            ServerInfo(ServerId("worse#1"), "", "127.0.0.1:1", "no key", True, False),
            *listing(server).servers,
        )
        server.list = Servers("c1", "test", rows, 1)
        with Client([server.target]) as client:
            assert len(client.servers().servers) == 3
            for _ in range(3):
                assert client.kv_get("k") == PAIR


@pytest.mark.processes
def test_server_with_another_key_is_not_used() -> None:
    with fake_server(pair_reader) as server, Client([(server.address, generate().public)], timeout=1) as client:

        def reports_wrong_key(ask: Callable[[], object]) -> bool:
            """Return False if the call timed out before the handshake was refused."""
            with pytest.raises(TimedOutError) as error:
                ask()
            return "failed: check the configured public key" in str(error.value)

        wait_for(lambda: reports_wrong_key(lambda: client.kv_get("k")))
        assert reports_wrong_key(lambda: client.request(InfoRequest(), server=server.address))
        assert not server.connections


def test_client_reconnects_to_a_restarted_server() -> None:
    with fake_server(pair_reader) as server:
        address, pair = server.address, server.pair
        with Client([server.target]) as client:
            assert client.kv_get("k") == PAIR
            server.stop()
            with pytest.raises(TimedOutError):
                client.ask(request_types.read(KvGet("k"), timeout=0.2))
            with fake_server(pair_reader, address, pair):
                assert client.kv_get("k") == PAIR


def test_subscription_survives_its_server_and_can_be_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(core, "_KEEPALIVE_S", 3600.0)  # or a late keepalive reply would cause a resubscription
    indexes = iter((7, 21, 22))

    def answer(request: Request) -> ReplyBody | None:
        match request.body:
            case Subscribe(subscription=number):
                return View(number, next(indexes), 0, KvPairs((PAIR,)))
            case _:
                return None

    views: list[View | CoorddError] = []
    with fake_server(answer) as server:
        address, pair = server.address, server.pair
        with Client([server.target]) as client:
            subscribed = client.subscribe(KvGet("k"), views.append)
            wait_for(lambda: len(views) == 1)
            request = next(request.id for request in server.seen if isinstance(request.body, Subscribe))
            for index in range(8, 20):
                server.push(request, View(1, index, index - 1, KvPairs(())))
            wait_for(lambda: len(views) == 13)
            wait_for(lambda: sum(r.body.credit for r in server.seen if isinstance(r.body, Credit)) >= 8)
            # The view at index 20 is missing.
            server.push(request, View(1, 21, 20, KvPairs(())))
            wait_for(lambda: len(views) == 14)
            assert isinstance(views[-1], View)
            assert views[-1].previous == 0
            server.stop()
            with fake_server(answer, address, pair) as again:
                wait_for(lambda: len(views) == 15)
                subscribed.close()
                wait_for(lambda: any(isinstance(request.body, Unsubscribe) for request in again.seen))


def test_failing_callback_does_not_end_the_subscription(caplog: pytest.LogCaptureFixture) -> None:
    calls: list[object] = []

    def fail(view: object) -> None:
        calls.append(view)
        raise ValueError("planted")

    with (
        fake_server(lambda r: [View(1, 7, 0, KvPairs(())), View(1, 8, 7, KvPairs(()))]) as server,
        Client([server.target]) as client,
    ):
        client.subscribe(KvGet("k"), fail)
        wait_for(lambda: len(calls) == 2)
    assert "planted" in caplog.text


def test_callback_runs_after_the_caches_have_taken_earlier_views() -> None:
    order, released = list[str](), threading.Event()

    def answer(request: Request) -> list[View]:
        return [View(request.body.subscription, 7, 0, KvPairs(()))] if isinstance(request.body, Subscribe) else []

    with fake_server(answer) as server, Client([server.target]) as client:
        client.subscribe(KvGet("k"), CacheCallback(lambda _: (released.wait(60), order.append("cache"))))
        subscribed = client.subscribe(KvGet("k"), lambda _: order.append("application"))
        wait_for(lambda: order or (subscribed.state and subscribed.state.queued_at))
        released.set()
        wait_for(lambda: len(order) == 2)
        assert order == ["cache", "application"]


def test_subscription_works_after_a_thread_could_not_start(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    views: list[View | CoorddError] = []
    with fake_server(lambda r: [View(1, 7, 0, KvPairs(()))]) as server, Client([server.target]) as client:
        with monkeypatch.context() as patched:
            patched.setattr(threading.Thread, "start", refuse)
            with pytest.raises(RuntimeError):
                client.subscribe(KvGet("k"), views.append)
        client.subscribe(KvGet("k"), views.append)
        wait_for(lambda: bool(views))


def test_close_fails_pending_calls() -> None:
    with fake_server(silent) as server:
        client = Client([server.target], timeout=60)
        read, write = client.start(request_types.read(KvGet("k"))), client.start(request_types.write(KvPut("k", b"")))
        wait_for(lambda: bool(server.seen))
        client.close()
        client.close()
        for call, has_effect in (read.result, False), (write.result, True), (lambda: client.kv_put("k", ""), False):
            with pytest.raises(TransportError, match="closed") as caught:
                call()
            assert (caught.value.may_have_taken_effect, caught.value.retryable) == (has_effect, False)


def test_callback_of_a_future_can_close_the_client() -> None:
    closed: list[None] = []
    with fake_server(pair_reader) as server, Client([server.target], timeout=60) as client:
        resume = pause_thread(client)
        client.start(request_types.read(KvGet("k"))).add_done_callback(lambda _: closed.append(client.close()))
        resume.set()
        client._thread.join()
    assert closed


def test_closing_notifies_subscribers() -> None:
    views: list[View | CoorddError] = []
    with fake_server(silent) as server, Client([server.target]) as client:
        subscribed = client.subscribe(KvGet("k"), views.append)
        client.subscribe(KvGet("k"), views.append).close()
        wait_for(lambda: bool(server.seen))
        client.close()
        assert [str(error) for error in views] == ["this client was closed"]
        subscribed.close()


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_client_failure_reaches_all_callers(monkeypatch: pytest.MonkeyPatch) -> None:
    views: list[View | CoorddError] = []
    with fake_server(pair_reader) as server, Client([server.target], timeout=60) as client:
        turn = client._links.run_once

        def fail(now: float, woken: Any) -> bool:
            more = turn(now, woken)
            if client._core._completed:
                raise ValueError("planted")
            return more

        client.subscribe(KvGet("k"), views.append)
        monkeypatch.setattr(client._links, "run_once", fail)
        answered = client.start(request_types.kv_get("k", "default"))
        wait_for(lambda: bool(views))
        assert "planted" in str(views)
        assert answered.result(60) == PAIR, "its reply had already arrived"
        client._thread.join()  # or its exception is reported in the next test


def pause_thread(client: Client) -> threading.Event:
    """Block the client's thread until the returned event is set."""
    event = threading.Event()

    def wait(now: float) -> None:
        event.wait(60)

    client._hand_over(wait)
    return event


def test_abandoning_a_refused_call_is_harmless(monkeypatch: pytest.MonkeyPatch) -> None:
    with fake_server(pair_reader) as server, Client([server.target]) as client:
        resume = pause_thread(client)
        monkeypatch.setattr(core, "MAX_CALLS", 0)
        cancelled, refused = client.start(request_types.read(KvGet("k"))), client.start(request_types.read(KvGet("k")))
        assert cancelled.cancel()
        resume.set()
        with pytest.raises(BusyError):
            refused.result(60)
        monkeypatch.undo()
        assert client.kv_get("k") == PAIR


def completes(future: concurrent.futures.Future[Any]) -> bool:
    """Return whether `concurrent.futures.wait` sees the future as done, which needs a notification."""
    return future in concurrent.futures.wait([future], timeout=60).done


@pytest.mark.parametrize("begun", [True, False])
def test_abandoned_call_completes_for_its_waiters(begun: bool) -> None:
    with fake_server(silent) as server, Client([server.target], timeout=60) as client:
        resume = pause_thread(client)
        if begun:
            resume.set()
        future = client.start(request_types.read(KvGet("k")))
        if begun:
            wait_for(lambda: bool(server.seen))
        assert future.cancel()
        resume.set()
        assert completes(future)


def test_call_may_be_cancelled_after_its_reply_has_arrived(monkeypatch: pytest.MonkeyPatch) -> None:
    with fake_server(pair_reader) as server, Client([server.target], timeout=60) as client:
        deliver = client._deliver
        started: list[concurrent.futures.Future[Any]] = []

        def late() -> None:
            if client._core._completed:
                started.pop().cancel()
                monkeypatch.undo()
            deliver()

        monkeypatch.setattr(client, "_deliver", late)
        resume = pause_thread(client)
        future = client.start(request_types.read(KvGet("k")))
        started.append(future)
        resume.set()
        assert completes(future)
        assert future.cancelled()
        assert client.kv_get("k") == PAIR


def test_exception_in_a_reply_parser_fails_only_its_call() -> None:
    def fail(reply: ReplyBody) -> None:
        raise ValueError("planted")

    with fake_server(pair_reader) as server, Client([server.target]) as client:
        with pytest.raises(ValueError, match="planted"):
            client.start(ClientRequest(Read(KvGet("k")), fail)).result(60)
        assert client.kv_get("k") == PAIR


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
@pytest.mark.parametrize("url", ["http://127.0.0.1:{port}", "{directory}/agent.sock"])
def test_subscription_whose_thread_the_child_lacks_has_ended_there(url: str, tmp_path: Path) -> None:
    with connect(url.format(port=own_ports(1)[0], directory=tmp_path)) as client:
        subscription = client.subscribe(KvGet("k"), print)
        if not (child := os.fork()):
            os._exit(0 if subscription.ended and "parent" in str(subscription.error) else 1)
        assert os.waitpid(child, 0)[1] == 0
        assert not subscription.ended


def test_client_connects_to_an_agents_socket(tmp_path: Path) -> None:
    context = open_context()
    socket = ClientSocket.on_path(context, tmp_path / "agent.sock")
    environ = {"COORD_AGENT": socket.address, "COORD_TOKEN": "t"}
    with Client.from_environment(environ) as client:
        client.start(request_types.kv_get("k", "default"))
        wait_for(lambda: bool(socket.receive(10, 10_000)))
    socket.close()
    close_context(context)


@pytest.mark.parametrize(
    ("environ", "text"),
    [
        ({}, "no server is known"),
        ({"COORD_AGENT": "tcp://x"}, "ipc:///path"),
        ({"COORD_SERVERS": "127.0.0.1:1"}, "COORD_SERVERS"),
        ({"COORD_SERVERS": "127.0.0.1:1@short"}, "not a CURVE key"),
        ({"COORD_SERVERS": "127.0.0.1=" + "a" * 40}, "host:port"),
    ],
)
def test_wrong_settings_are_named(environ: dict[str, str], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        Client.from_environment(environ)


@pytest.mark.parametrize("servers", [("127.0.0.1:1", "a" * 40), [("127.0.0.1:1",)], "127.0.0.1:1", [None]])
def test_wrong_servers_are_named(servers: Any) -> None:
    with pytest.raises(ConfigError, match="host:port@KEY"):
        Client(servers)


def test_invalid_arguments_are_refused_at_once() -> None:
    with fake_server(pair_reader) as server, Client(f"{server.address}@{server.pair.public}") as client:
        wrong: list[Callable[[], object]] = [
            lambda: client.kv_get(5),
            lambda: client.kv_get("k", consistency="strong"),
            lambda: client.kv_list(None),
            lambda: client.kv_keys(b"k"),
            lambda: client.kv_put("k", 5),
            lambda: client.read("k"),
            lambda: client.subscribe("k", print),
        ]
        for call in wrong:
            with pytest.raises(InvalidError):
                call()
        assert client.kv_get("k") == PAIR


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_token_is_read_from_a_file(tmp_path: Path, encoding: str) -> None:
    """Editors save it with or without a byte order mark."""
    (tmp_path / "token").write_text("secret\n", encoding=encoding)
    environ = {"COORD_AGENT": "/agent.sock", "COORD_TOKEN_FILE": f"{tmp_path}/token"}
    assert settings.from_environment(environ) == ([], "/agent.sock", "secret")
    assert settings.from_environment({**environ, "COORD_TOKEN": "other"})[2] == "other"
    assert settings.seeds((), "/agent.sock") == {"ipc:///agent.sock": ""}
    (tmp_path / "token").write_text("accessor  a\nsecret    s\n")  # as `coordctl acl token create` prints it
    assert settings.from_environment(environ)[2] == "s"
    with pytest.raises(ConfigError, match="COORD_TOKEN_FILE: /none can't be read: No such file"):
        settings.from_environment({"COORD_TOKEN_FILE": "/none"})


def test_servers_from_the_environment() -> None:
    with fake_server(pair_reader) as server:
        environ = {"COORD_SERVERS": f"{server.address}@{server.pair.public}, 127.0.0.1:1@{generate().public}"}
        environ["COORD_AGENT"] = "/not/asked"  # servers take precedence, as in coordctl
        with Client.from_environment(environ) as client:
            assert client.kv_get("k") == PAIR


def test_failed_call_leaves_no_reference_cycle() -> None:
    with (
        fake_server(lambda request: Error("denied", "no")) as server,
        Client([server.target]) as client,
        no_collector(DeniedError) as left,
    ):
        with contextlib.suppress(DeniedError):
            client.kv_get("k")
        wait_for(lambda: not left())  # the client's thread held a reference too


def test_close_wakes_the_client_thread_before_it_can_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    """`close` must signal the wakeup descriptor while it holds the lock, or the thread could close the descriptor
    first."""
    with fake_server(silent) as server:
        client = Client([server.target])
        genuine, held = client._wakeup.wake, list[bool]()

        def wake() -> None:
            held.append(client._lock.locked())
            genuine()

        monkeypatch.setattr(client._wakeup, "wake", wake)
        client.close()
    assert held == [True]


def test_close_between_two_iterations_stops_the_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """`close` runs after the thread has checked the closing flag, and before it clears its wakeup. The thread must not
    go to sleep again."""
    checked, closing, slept = threading.Event(), threading.Event(), list[float | None]()
    with fake_server(silent) as server:
        client = Client([server.target])
        clear = client._wakeup.clear

        def clear_late() -> None:
            checked.set()
            closing.wait(60)
            clear()

        def sleep(seconds: float | None) -> list[Any]:
            slept.append(seconds)
            return []

        monkeypatch.setattr(client._wakeup, "clear", clear_late)
        client._wakeup.wake()
        assert checked.wait(60)
        monkeypatch.setattr(client._poller, "poll", sleep)
        closer = threading.Thread(target=client.close)
        closer.start()
        wait_for(lambda: client._closing and not client._lock.locked())
        closing.set()
        closer.join()
    assert slept == []


def test_exception_from_a_signal_handler_leaves_the_client_working() -> None:
    """The exception may be raised inside Python's own lock code, which then leaves the lock held."""

    class SignalError(Exception): ...

    def handle(frame: FrameType, event: str, argument: object) -> Any:
        if frame.f_code is threading.Condition.__enter__.__code__:
            if event == "return":
                sys.settrace(None)
                raise SignalError
            return handle
        return None

    with fake_server(pair_reader) as server, Client([server.target], timeout=60) as client:
        assert client.kv_get("k") == PAIR
        sys.settrace(handle)
        try:
            with pytest.raises(SignalError):
                client.kv_get("k")
        finally:
            sys.settrace(None)
        assert client.start(request_types.read(KvGet("k"))).result(30)


@pytest.mark.parametrize("closes", [False, True])
def test_signal_handler_can_use_the_client_during_a_request(closes: bool) -> None:
    """The handler waits for another thread's request too, as it does when it closes a `Service`."""

    def run(client: Client, lines_before_signal: int) -> bool:
        lines = itertools.count()

        def trace(frame: FrameType, event: str, argument: object) -> Any:
            if event == "line" and next(lines) == lines_before_signal:
                assert client.kv_get("k") == begin(client.kv_get, "k").result() == PAIR
                if closes:
                    client.close()
            return trace if frame.f_code is Client._hand_over.__code__ else None

        sys.settrace(trace)
        try:
            with contextlib.suppress(*[TransportError] * closes):
                client.kv_get("k")
        finally:
            sys.settrace(None)
        return next(lines) > lines_before_signal

    with fake_server(pair_reader) as server:
        for line in itertools.count():
            wait_for((request := begin(run, client := Client([server.target]), line)).done)
            client.close()
            if not request.result():
                break


@pytest.mark.parametrize("wrong", [math.inf, math.nan, "5", None])
def test_invalid_duration_is_refused_at_once(wrong: Any) -> None:
    """On the client's thread the error would kill the thread, and all calls would hang."""
    for kind in (Client, AsyncClient):
        with pytest.raises(InvalidError, match="seconds"):
            kind(agent="/missing", timeout=wrong)
    with pytest.raises(InvalidError, match="seconds"):
        HttpClient("http://127.0.0.1:1", timeout=wrong)
    with pytest.raises(InvalidError, match="seconds"):
        request_types.create_session("", ttl=wrong, lock_delay=0, behavior="release", name="", checks=())
    if wrong is not None:
        with pytest.raises(InvalidError, match="seconds"):
            request_types.transact((), timeout=wrong)


@pytest.mark.parametrize("wait", [-0.5, -1.0, -60.0])
def test_negative_wait_counts_as_none(wait: float) -> None:
    """A request is hedged after 1 s plus its wait. If that time had passed, the client would hedge forever."""
    read = request_types.read(KvGet("k"), index=5, wait=wait)
    relayed = request_types.relay(request_types.forward_to_datacenter("other", read).body, "", 10.0)
    assert [(ask.wait, ask.total_timeout(10.0)) for ask in (read, relayed)] == [(0.0, 10.0)] * 2


def test_timeout_may_be_a_decimal() -> None:
    timeout: Any = Decimal(60)
    assert request_types.read(KvGet("k"), timeout=timeout).total_timeout(10.0) == 60.0


def test_session_that_cannot_be_encoded_fails_only_its_call() -> None:
    with fake_server(pair_reader) as server, Client([server.target]) as client:
        with pytest.raises(InvalidError, match="session"):
            client.renew_session("\udc80")
        assert client.kv_get("k") == PAIR


def test_request_from_a_done_callback_fails_instead_of_deadlocking() -> None:
    errors: list[TransportError] = []

    def read_again(_: object) -> None:
        try:
            client.kv_get("k")
        except TransportError as error:
            errors.append(error)

    with fake_server(pair_reader) as server:
        client = Client([server.target])
        resume = pause_thread(client)
        client.start(request_types.read(KvGet("k"))).add_done_callback(read_again)
        resume.set()
        assert "own thread" in str(wait_for(lambda: errors)[0])
        with client:
            assert client.kv_get("k") == PAIR
