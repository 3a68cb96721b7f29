"""Tests that recipes validate their arguments, and leak no lock or job after an error."""

import threading
from collections.abc import Callable
from contextlib import closing

import pytest

from coordd.client import Barrier, Client, RateLimit, Shards, WorkQueue
from coordd.client._sync.lock import Lock
from coordd.client._sync.members import Members
from coordd.errors import (
    ConflictError,
    InvalidError,
    LockTakenError,
    NoAnswerError,
    NoJobError,
    OutcomeUnknownError,
    TimedOutError,
    request_error,
)
from coordd.messages.query import KvPair
from coordd.testing import Cluster
from tests.support.waiting import wait_for

TTL = 3600.0
NOTHING = KvPair("", b"", 0, 0, 0, 0, 0)


def fail_once(
    monkeypatch: pytest.MonkeyPatch,
    owner: type,
    name: str,
    error: BaseException,
    when: Callable[..., bool] = lambda *_: True,
) -> None:
    """Make the first call of a method that satisfies `when` raise `error`."""
    original, left = getattr(owner, name), [error]

    def call(*arguments: object, **options: object) -> object:
        if left and when(*arguments):
            raise left.pop()
        return original(*arguments, **options)

    monkeypatch.setattr(owner, name, call)


@pytest.mark.parametrize("error", [TimedOutError("late"), OutcomeUnknownError("lost")])
def test_shards_taken_before_an_error_are_reported(
    client: Client, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    fail_once(monkeypatch, Lock, "acquire", error, lambda lock: lock.name == "index/2")
    with Shards(client, "index", 4, ttl=TTL) as shards, closing(shards.changes()) as changes:
        assert sorted(next(changes).gained) == [0, 1, 2, 3]


@pytest.mark.parametrize("kind", [KeyboardInterrupt, SystemExit])
def test_signal_in_a_background_greenlet_reaches_the_loop_of_shards(
    client: Client, monkeypatch: pytest.MonkeyPatch, kind: type[BaseException]
) -> None:
    fail_once(monkeypatch, Lock, "acquire", kind(), lambda lock: lock.name == "index/0")
    with Shards(client, "index", 1, ttl=TTL) as shards, pytest.raises(kind):
        next(shards.changes())


def test_job_is_released_if_reading_it_fails(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    queue = WorkQueue(client, "mails", ttl=TTL)
    queue.put("to Ann")
    fail_once(monkeypatch, Client, "kv_get", TimedOutError("late"))
    with pytest.raises(TimedOutError, match="late"):
        queue.take()
    with queue.take(wait=60) as job:
        assert job.value == b"to Ann"


def test_member_that_could_not_join_a_rate_limit_has_no_share(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    fail_once(monkeypatch, Members, "_holders", TimedOutError("late"))
    with pytest.raises(TimedOutError), RateLimit(client, "api", 20, ttl=TTL):
        pass
    with RateLimit(client, "api", 20, ttl=TTL) as limit:
        assert limit.members == 1


def test_invalid_rate_and_party_count_are_refused(client: Client) -> None:
    for rate in (0.0, -1.0, float("nan")):
        with pytest.raises(InvalidError, match="api"):
            RateLimit(client, "api", rate)
    with pytest.raises(InvalidError, match="import"):
        Barrier(client, "import", 0)


def test_queue_name_is_limited_to_98_characters(client: Client) -> None:
    """With a longer name, jobs could be added but never locked."""
    queue = WorkQueue(client, "q" * 98)
    queue.put("x")
    with queue.take() as job:
        assert job.value == b"x"
    with pytest.raises(InvalidError):
        WorkQueue(client, "q" * 99)


def test_timed_out_wait_says_what_was_missing(client: Client, coordd_server: Cluster) -> None:
    queue = WorkQueue(client, "mails", ttl=TTL)
    with client.lock("nightly", ttl=TTL):
        with pytest.raises(LockTakenError):
            client.lock("nightly", ttl=TTL, wait=0.1).acquire()
        with pytest.raises(NoJobError):
            queue.take(wait=0.1)
        coordd_server.leader().kill()
        wait_for(lambda: not client.connected, "the client having noticed")
        client.timeout = 0.5
        with pytest.raises(NoAnswerError):
            client.lock("nightly", ttl=TTL, wait=0.1).acquire()
        with pytest.raises(NoAnswerError):
            queue.take(wait=0.1)
    assert all(issubclass(kind, TimedOutError) for kind in (LockTakenError, NoJobError, NoAnswerError))


def test_server_deadline_is_reported_as_no_answer() -> None:
    assert type(request_error(TimedOutError.code, "late")) is NoAnswerError


def test_member_with_another_count_is_refused(client: Client) -> None:
    """A different recipe with the same name does not count as a member."""
    with RateLimit(client, "index", 20, ttl=TTL) as limit, Shards(client, "index", 4, ttl=TTL) as shards:
        with pytest.raises(ConflictError, match="20 per second"), RateLimit(client, "index", 21, ttl=TTL):
            pass
        with pytest.raises(ConflictError, match="4 shards"), Shards(client, "index", 5, ttl=TTL):
            pass
        with closing(shards.changes()) as changes:
            assert sorted(next(changes).gained) == [0, 1, 2, 3]
        with RateLimit(client, "index", 20, ttl=TTL) as second:
            assert (limit.per_second, second.members) == (20, 2)


def test_rate_limit_wait_honours_its_timeout(client: Client) -> None:
    with RateLimit(client, "api", 0.001, ttl=TTL) as limit:
        limit.wait(timeout=0)
        for _ in range(2):
            with pytest.raises(TimedOutError, match="api"):
                limit.wait(timeout=500)
        limit.per_second = 1e9
        with pytest.raises(TimedOutError):  # the first permit was taken at the old rate
            limit.wait(timeout=0)


def test_barrier_counts_parties_on_one_host_separately(client: Client) -> None:
    first, second, other = (Barrier(client, "import", parties) for parties in (2, 2, 3))
    with pytest.raises(TimedOutError):
        first.arrive(wait=0)
    arriving = threading.Thread(target=first.arrive, args=(60,))
    arriving.start()
    wait_for(lambda: b'arrived":["' in (client.kv_get("import") or NOTHING).value, "one having arrived")
    with pytest.raises(ConflictError, match="2 parties, not 3"):
        other.arrive(wait=60)
    second.arrive(wait=60)
    arriving.join()


def test_keys_with_a_prefix_are_deleted_together(client: Client) -> None:
    for key in ("app/a", "app/b/c", "apple"):
        client.kv_put(key, "x")
    client.kv_delete_prefix("app/")
    assert client.kv_keys() == ("apple",)
