"""Leaked threads and processes are reported if they are busy, and ignored if they are idle."""

import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest

from tests.support.runner.leaks import LeakDetector


def end(left: LeakDetector, test: str, *, last: bool = False) -> None:
    after = left.pytest_runtest_teardown(SimpleNamespace(nodeid=test), None if last else SimpleNamespace())
    next(after)
    with pytest.raises(StopIteration):
        after.send(None)


def test_busy_thread_is_reported_with_its_test() -> None:
    left, ended = LeakDetector(timeout_s=0.3), threading.Event()

    def spin() -> None:
        while not ended.is_set():
            pass

    try:
        threading.Thread(target=ended.wait, daemon=True).start()
        end(left, "the first")
        threading.Thread(target=spin, daemon=True).start()
        end(left, "the second")
        with pytest.raises(pytest.fail.Exception, match=r"busy: [^,]* \(a thread, since the second\)$"):
            end(left, "the third", last=True)
    finally:
        ended.set()


@pytest.mark.processes
def test_busy_child_process_is_reported() -> None:
    left = LeakDetector(timeout_s=0.3)
    with subprocess.Popen([sys.executable, "-c", "print(flush=True)\nwhile True: pass"], stdout=-1) as program:
        assert program.stdout is not None
        program.stdout.readline()
        with pytest.raises(pytest.fail.Exception, match=f"pid={program.pid}"):
            end(left, "the only one", last=True)
        program.kill()
    end(LeakDetector(), "the next", last=True)
