"""What tests left behind is named if it is busy, and left alone if it waits."""

import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest

from tests.support.runner.left_behind import LeftBehind


def end(left: LeftBehind, test: str, *, last: bool = False) -> None:
    after = left.pytest_runtest_teardown(SimpleNamespace(nodeid=test), None if last else SimpleNamespace())
    next(after)
    with pytest.raises(StopIteration):
        after.send(None)


def test_a_busy_thread_is_named_with_its_test_until_it_ends() -> None:
    left, ended = LeftBehind(patience=0.3), threading.Event()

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


def test_a_busy_program_is_named() -> None:
    left = LeftBehind(patience=0.3)
    with subprocess.Popen([sys.executable, "-c", "print(flush=True)\nwhile True: pass"], stdout=-1) as program:
        assert program.stdout is not None
        program.stdout.readline()
        with pytest.raises(pytest.fail.Exception, match=f"pid={program.pid}"):
            end(left, "the only one", last=True)
        program.kill()
    end(LeftBehind(), "the next", last=True)
