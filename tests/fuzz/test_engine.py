"""The fuzzer's harness records each kind of planted bug. These tests need no atheris."""

from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from tests.fuzz.engine import Findings
from tests.fuzz.target import Target
from tests.support.costs import memory_cap


def raising(error: Exception) -> Callable[[bytes], None]:
    def run(data: bytes) -> None:
        raise error

    return run


def hide_memory_error(data: bytes) -> None:
    try:
        bytearray(1 << 30)
    except MemoryError as error:
        raise ValueError("invalid") from error


def spin(data: bytes) -> None:
    with suppress(BaseException):  # as asyncio does with the exception of a callback
        for _ in count():
            pass


def recorded(run: Callable[[bytes], None], directory: Path, max_cpu_s: float = 60) -> dict[bytes, str]:
    findings = Findings(Target("planted", run, (ValueError,), list, ()), directory, max_cpu_s)
    with memory_cap():
        for data in (b"abc", b"a", b"ab"):
            findings.check(data)
    return {trace.with_suffix("").read_bytes(): trace.read_text() for trace in directory.glob("*.txt")}


@pytest.mark.parametrize(
    ("run", "text"),
    [
        (raising(KeyError("k")), "KeyError"),
        (raising(ValueError("one\ntwo")), "several lines"),
        (raising(ValueError("long" * 1000)), "too long"),
        (raising(ValueError("\ud800")), "UnicodeEncodeError"),
        (hide_memory_error, "MemoryError"),
    ],
)
def test_shortest_input_of_a_bug_is_recorded(run: Callable[[bytes], None], text: str, tmp_path: Path) -> None:
    ((data, trace),) = recorded(run, tmp_path).items()
    assert data == b"a"
    assert text in trace


def test_endless_loop_is_recorded(tmp_path: Path) -> None:
    assert "CPU time" in recorded(spin, tmp_path, max_cpu_s=0.1)[b"a"]


def test_declared_error_is_no_finding(tmp_path: Path) -> None:
    assert recorded(raising(ValueError("invalid")), tmp_path) == {}
