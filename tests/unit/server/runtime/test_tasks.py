"""A task runs in lockstep with the loop, unless a slice does not end in time."""

import threading
from collections.abc import Callable

import pytest

from coordd.server.runtime import tasks
from coordd.server.runtime.tasks import Budget, Task


def test_each_resume_runs_one_slice() -> None:
    done: list[int] = []

    def work(pause: Callable[[], bool]) -> str:
        for step in range(3):
            done.append(step)
            pause()
        return "result"

    task = Task(work, Budget())
    assert [(task.resume(), len(done)) for _ in range(4)] == [(False, 1), (False, 2), (False, 3), (True, 3)]
    assert task.result() == "result"


def test_exception_is_raised_by_result() -> None:
    task = Task(lambda pause: 1 // 0, Budget())
    assert task.resume()
    with pytest.raises(ZeroDivisionError):
        task.result()


def test_cancel_stops_the_task_at_its_next_pause() -> None:
    results: list[bool] = []
    task = Task(lambda pause: results.extend((pause(), pause(), pause())), Budget())
    task.resume()
    task.resume()
    task.cancel()
    assert results == [True, False, False]


def test_loop_continues_during_a_slow_slice_but_not_during_a_hung_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tasks, "HUNG_S", 3_600.0)
    disk = threading.Event()
    task = Task(lambda pause: disk.wait(), Budget(max_wait=0.0))
    assert [task.resume(), task.resume()] == [False, False]
    monkeypatch.setattr(tasks, "HUNG_S", 0.0)
    threading.Timer(0.02, disk.set).start()
    assert task.resume()
