"""Which token a client with a token file uses, and how it repeats denied requests."""

import os
from pathlib import Path
from typing import Any

import pytest

from coordd.client import request_types
from coordd.client.connections.http_base import Attempts
from coordd.client.token_rotation import REREAD_S, TokenRotation, open_token_file
from coordd.errors import ConfigError, DeniedError
from coordd.messages.client import Error, Keepalive, Ok, Read, ReadResult, RenewSession, Subscribe, View, Write, Written
from coordd.messages.command import CreateSession, Done, KvPut
from coordd.messages.local import ListLocalServices
from coordd.messages.query import KvGet, KvPairs
from tests.unit.client.core_harness import CoreHarness

UNKNOWN = Error("denied", "ACL token not found: it is unknown here, or was deleted", reason="UNKNOWN_TOKEN")
FORBIDDEN = Error("denied", "permission denied: token with AccessorID 'a' lacks permission 'key:read'")
READ, RESULT = Read(KvGet("a")), ReadResult(1, KvPairs(()))
PUT = request_types.write_body(KvPut("a", b""))
OLD, NEW = "old-secret", "new-secret"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (path := tmp_path / "token").write_text(OLD)
    return path


@pytest.fixture
def rotation(file: Path) -> TokenRotation:
    rotation = open_token_file(file, "the file")
    assert rotation.token_for(READ, 0.0) == OLD
    return rotation


def harness(rotation: TokenRotation, *servers: str) -> CoreHarness:
    client = CoreHarness(*servers)
    client.core.rotation = rotation
    return client


def test_file_is_read_once_per_interval() -> None:
    reads: list[None] = []
    rotation = TokenRotation(OLD, lambda: reads.append(None) or OLD, "the file")
    for step in range(300):
        rotation.token_for(READ, step * REREAD_S / 100)
    assert len(reads) == 3


def test_swapped_symlink_is_followed_from_another_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for token in (OLD, NEW):
        (tmp_path / token).mkdir()
        (tmp_path / token / "token").write_text(token)
    (tmp_path / "..data").symlink_to(OLD)
    (tmp_path / "token").symlink_to("..data/token")
    monkeypatch.chdir(tmp_path)
    rotation = open_token_file(Path("token"), "the file")
    monkeypatch.chdir("/")
    (tmp_path / "next").symlink_to(NEW)
    (tmp_path / "next").replace(tmp_path / "..data")
    assert rotation.token_for(READ, 0.0) == NEW


@pytest.mark.parametrize("content", ["", "two secrets", None, "pipe"])
def test_unusable_file_keeps_the_token_and_is_logged_if_it_stays_so(
    rotation: TokenRotation, file: Path, content: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    file.unlink()
    if content == "pipe":
        os.mkfifo(file)
    elif content is not None:
        file.write_text(content)
    assert rotation.token_for(READ, 1.0) == OLD
    assert rotation.after_denial((OLD,), UNKNOWN, 1.0) is None
    assert not caplog.messages
    assert {rotation.token_for(READ, now) for now in (5.0, 10.0)} == {OLD}
    (message,) = caplog.messages
    assert "the file" in message
    assert "secret" not in message
    file.unlink(missing_ok=True)
    file.write_text(NEW)
    assert rotation.token_for(READ, 11.0) == NEW
    assert rotation.status.error is None


@pytest.mark.parametrize("content", ["", "\ufeff", "\n"])
def test_empty_file_is_refused_at_the_first_read(file: Path, content: str) -> None:
    file.write_text(content)
    with pytest.raises(ConfigError, match="the file is empty"):
        open_token_file(file, "the file")


def test_pipe_is_read_only_once() -> None:
    reading, writing = os.pipe()
    os.write(writing, OLD.encode())
    os.close(writing)
    rotation = open_token_file(Path(f"/dev/fd/{reading}"), "the pipe")
    assert {rotation.token_for(READ, now) for now in (0.0, 10.0)} == {OLD}
    assert rotation.status.error is None
    os.close(reading)


def test_half_written_secret_falls_back_to_the_last_token(rotation: TokenRotation, file: Path) -> None:
    file.write_text(NEW[:5])
    half = rotation.token_for(READ, 1.0)
    assert rotation.after_denial((half,), UNKNOWN, 1.0) == OLD
    assert {rotation.token_for(READ, now) for now in (2.0, 5.0)} == {OLD}
    assert "does not know" in str(rotation.status.error)
    file.write_text(NEW)
    assert rotation.after_denial((OLD,), UNKNOWN, 5.0) == NEW


def test_token_that_is_created_after_it_was_saved_is_used(rotation: TokenRotation, file: Path) -> None:
    file.write_text(NEW)
    assert rotation.after_denial((rotation.token_for(READ, 1.0),), UNKNOWN, 1.0) == OLD
    assert rotation.after_denial((OLD,), UNKNOWN, 2.0) == NEW


def test_previous_token_is_no_way_around_a_denial(rotation: TokenRotation, file: Path) -> None:
    file.write_text(NEW)
    assert rotation.after_denial((rotation.token_for(READ, 1.0),), FORBIDDEN, 1.0) is None
    rotation.answered(NEW, READ, RESULT)
    assert rotation.after_denial((NEW,), UNKNOWN, 2.0) is None


@pytest.mark.parametrize("use", ["local request", "subscription", "keepalive"])
def test_revoked_token_does_not_bring_back_the_previous_one(rotation: TokenRotation, file: Path, use: str) -> None:
    """Servers answer a keepalive with any token, so it proves nothing."""
    client = harness(rotation, "a")
    file.write_text(NEW)
    rotation.reread_soon()
    if use == "subscription":
        client.core.follow(client.core.new_subscription(KvGet("a"), None), client.now)
        server, request = client.fetch_one()
        assert isinstance(request.body, Subscribe)
        client.reply(server, request, View(request.body.subscription, 1, 0, KvPairs(())))
        assert client.core.take_views()
    else:
        body: Any = Keepalive() if use == "keepalive" else ListLocalServices()
        assert not Attempts(request_types.request(body), 60.0, rotation).should_repeat(Ok())
    assert rotation.after_denial((NEW,), UNKNOWN, client.now) == (OLD if use == "keepalive" else None)


def test_invalid_session_does_not_keep_the_token_for_ever(rotation: TokenRotation, file: Path) -> None:
    rotation.token_for(request_types.write_body(CreateSession("s", "", ttl_ms=0)), 0.0)
    file.write_text(NEW)
    assert rotation.token_for(READ, 1.0) == NEW


@pytest.mark.parametrize("is_deleted", [False, True])
def test_client_with_a_session_keeps_its_token_while_both_exist(
    rotation: TokenRotation, file: Path, is_deleted: bool
) -> None:
    rotation.token_for(request_types.write_body(CreateSession("s", "", ttl_ms=10_000)), 0.0)
    file.write_text(NEW)
    assert {rotation.token_for(RenewSession("s"), now) for now in (9.0, 18.0, 27.0)} == {OLD}
    assert rotation.after_denial((OLD,), UNKNOWN if is_deleted else FORBIDDEN, 28.0) == NEW
    assert rotation.token_for(READ, 29.0) == (NEW if is_deleted else OLD)
    assert rotation.token_for(READ, 100.0) == NEW


def test_denied_write_keeps_its_sequence_number(rotation: TokenRotation, file: Path) -> None:
    """Its first attempt may have been applied before the connection was lost."""
    client = harness(rotation, "a", "b")
    call = client.submit(PUT, numbered=True)
    client.registered()
    server, first = client.fetch_one()
    client.core.lost(server, client.now)
    file.write_text(NEW)
    client.reply(*client.fetch_one(), UNKNOWN)
    server, last = client.fetch_one()
    assert isinstance(first.body, Write)
    assert first.body.number
    assert (last.token, last.body) == (NEW, first.body)
    client.reply(server, last, Written(Done(5)))
    assert client.done[call] == Written(Done(5))


def test_late_denial_of_a_hedged_attempt_is_ignored(rotation: TokenRotation, file: Path) -> None:
    client = harness(rotation, "a", "b")
    call = client.submit(READ)
    client.advance(1.5)
    first, second = client.sent
    file.write_text(NEW)
    client.reply(*second, UNKNOWN)
    repeated = client.fetch_one()
    client.reply(*first, UNKNOWN)
    assert not client.fetch()
    client.reply(*repeated, RESULT)
    assert client.done[call] == RESULT


def test_denied_registration_is_repeated_and_an_explicit_token_stays(rotation: TokenRotation, file: Path) -> None:
    client = harness(rotation, "a")
    call = client.submit(PUT, numbered=True, token=OLD)
    file.write_text(NEW)
    client.reply(*client.fetch_one(), UNKNOWN)
    client.registered()
    client.reply(*client.fetch_one(), UNKNOWN)
    assert [request.token for _, request in client.sent] == [OLD, NEW, OLD]
    assert isinstance(client.error(call), DeniedError)


def test_each_token_is_tried_once(rotation: TokenRotation, file: Path) -> None:
    client = harness(rotation, "a")
    call = client.submit(READ)
    file.write_text(NEW)
    for _ in range(2):
        client.reply(*client.fetch_one(), UNKNOWN)
    assert isinstance(client.error(call), DeniedError)


@pytest.mark.parametrize("token", [None, OLD])
def test_subscription_follows_the_file_unless_it_has_its_own_token(
    rotation: TokenRotation, file: Path, token: str | None
) -> None:
    client = harness(rotation, "a")
    client.core.follow(client.core.new_subscription(KvGet("a"), token), client.now)
    server, request = client.fetch_one()
    file.write_text(NEW)
    client.reply(server, request, UNKNOWN)
    if token is None:
        server, request = client.fetch_one()
        assert isinstance(request.body, Subscribe)
        assert request.token == NEW
        client.reply(server, request, View(request.body.subscription, 1, 0, KvPairs(())))
    ((_, outcome),) = client.core.take_views()
    assert isinstance(outcome, DeniedError if token else View)


def test_http_request_is_repeated_unless_it_has_its_own_token(rotation: TokenRotation, file: Path) -> None:
    explicit = Attempts(request_types.relay(READ, OLD, 60.0), 60.0, rotation)
    default = Attempts(request_types.request(READ), 60.0, rotation)
    file.write_text(NEW)
    assert not explicit.should_repeat(UNKNOWN)
    assert default.should_repeat(UNKNOWN)
    assert default.ask.token == NEW
    assert not default.should_repeat(UNKNOWN)
