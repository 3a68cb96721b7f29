"""Tests the isolation of work queues, and the retries of failed jobs."""

import time

import pytest

from coordd.client import Client, WorkQueue
from coordd.client.recipes import jobs
from coordd.errors import InvalidError, NoJobError

TTL = 3600.0
AT_ONCE = 0.0


def fail(queue: WorkQueue, wait: float = 60) -> int:
    """Take a job and fail it. Return the number of its earlier failures."""
    with pytest.raises(ZeroDivisionError), queue.take(wait=wait) as job:
        raise ZeroDivisionError
    return job.failures


def test_queue_ignores_other_keys_and_nested_queues(client: Client) -> None:
    others = ("jobs/config", "jobs/high/limit", "jobs/2026-12-22", "jobs/00000000000000000001-zz")
    for key in others:
        client.kv_put(key, "x")
    low, high = WorkQueue(client, "jobs", ttl=TTL), WorkQueue(client, "jobs/high", ttl=TTL)
    high.put("high")
    with pytest.raises(NoJobError):
        low.take(wait=0)
    client.kv_put(f"jobs/{time.time_ns():020}-0a1b2c3d", "of an earlier version")
    with low.take(wait=60) as job:
        assert job.value == b"of an earlier version"
    with high.take(wait=60) as job:
        assert job.value == b"high"
    assert client.kv_keys("jobs/") == tuple(sorted(others))


def test_failed_job_is_retried_after_a_backoff(client: Client) -> None:
    queue = WorkQueue(client, "mails", ttl=TTL, backoff=300)
    queue.put("to Ann")
    assert fail(queue) == 0
    with pytest.raises(NoJobError):
        queue.take(wait=0)
    queue = WorkQueue(client, "mails", ttl=TTL, backoff=0.01)
    queue.put("to Bob")
    assert [fail(queue) for _ in range(4)] == [0, 1, 2, 3]
    with queue.take(wait=60) as job:
        assert (job.value, job.failures) == (b"to Bob", 4)
    assert len(client.kv_keys("mails/")) == 1


def test_job_that_always_fails_is_dead_lettered(client: Client) -> None:
    queue = WorkQueue(client, "mails", ttl=TTL, tries=3, backoff=AT_ONCE)
    queue.put("to nobody")
    assert [fail(queue) for _ in range(3)] == [0, 1, 2]
    with pytest.raises(NoJobError):
        queue.take(wait=0)
    with queue.failed.take(wait=0) as job:
        assert (job.value, job.failures) == (b"to nobody", 0)
        queue.put(job.value)
    with queue.take(wait=0) as job:
        assert job.value == b"to nobody"
    assert client.kv_keys("mails") == ()


def test_one_worker_gets_the_oldest_job_first(client: Client) -> None:
    queue, values = WorkQueue(client, "mails", ttl=TTL), [b"%d" % number for number in range(20)]
    for value in values:
        queue.put(value)
    for value in values:
        with queue.take(wait=0) as job:
            assert job.value == value


def test_interrupted_job_is_available_without_backoff(client: Client) -> None:
    queue = WorkQueue(client, "mails", ttl=TTL, backoff=300)
    queue.put("to Ann")
    with pytest.raises(KeyboardInterrupt), queue.take(wait=60):
        raise KeyboardInterrupt
    with queue.take(wait=0) as job:
        assert job.failures == 0


def test_jobs_of_a_queue_with_the_longest_name_are_retried_forever(client: Client) -> None:
    queue = WorkQueue(client, "q" * 98, ttl=TTL, tries=1, backoff=AT_ONCE)
    queue.put("x")
    assert [fail(queue) for _ in range(2)] == [0, 1]


def test_backoff_beyond_the_maximum_is_blamed_on_a_wrong_clock() -> None:
    minute = 60 * 10**9
    first, tomorrow = f"q/{5 * minute:020}-r0000001", f"q/{1000 * minute:020}-r0000002"
    put_by_a_fast_clock = f"q/{6 * minute:020}-00000003"
    assert jobs.ready("q", {first, tomorrow, put_by_a_fast_clock}, 4 * minute) == ([put_by_a_fast_clock, tomorrow], 60)
    assert not jobs.ready("q", {first}, -minute // 60).free, "this worker's clock is only a second behind"


@pytest.mark.parametrize("settings", [{"tries": 0}, {"backoff": -1}, {"backoff": 301}, {"backoff": float("nan")}])
def test_invalid_settings_are_refused(client: Client, settings: dict[str, int]) -> None:
    with pytest.raises(InvalidError, match="mails"):
        WorkQueue(client, "mails", **settings)
