"""Tests a daemon's standard error: writes never block, and lost lines are counted."""

import contextlib
import os
import re
from pathlib import Path

import pytest

from coordd.processes import log_stream
from coordd.processes.log_stream import LogStream
from tests.support.pipes import full_pipe
from tests.support.waiting import wait_for


def test_lines_come_in_order_and_whole(tmp_path: Path) -> None:
    descriptor = os.open(tmp_path / "log", os.O_WRONLY | os.O_CREAT)
    stream = LogStream(descriptor)
    for number in range(1000):
        print("line", number, file=stream)
    stream.write("no newline")
    stream.drain(60)
    assert (tmp_path / "log").read_text() == "".join(f"line {n}\n" for n in range(1000)) + "no newline\n"
    os.close(descriptor)


@pytest.mark.processes
def test_lines_lost_on_a_full_disk_are_counted_once_there_is_space(tmp_path: Path) -> None:
    descriptor = os.open("/dev/full", os.O_WRONLY)
    stream = LogStream(descriptor)
    stream.write("one\ntwo\n")
    stream.write("three\n")
    stream.drain(60)
    file = os.open(tmp_path / "log", os.O_WRONLY | os.O_CREAT)
    os.dup2(file, descriptor)
    wait_for(lambda: (tmp_path / "log").read_text() == "3 log lines lost\n")
    stream.write("four\n")
    stream.drain(60)
    assert (tmp_path / "log").read_text() == "3 log lines lost\nfour\n"
    os.close(file)


def test_unread_pipe_never_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_stream, "MAX_WAITING_BYTES", 100)
    with full_pipe() as (reading, writing):
        stream = LogStream(writing)
        for _ in range(100):
            stream.write("a line\n")
        os.set_blocking(reading, False)
        text = b""

        def lines_accounted_for() -> int:
            """Return the number of lines that were written or reported as lost."""
            nonlocal text
            with contextlib.suppress(BlockingIOError):
                text += os.read(reading, 1 << 20)
            return text.count(b"a line\n") + sum(map(int, re.findall(rb"(\d+) log lines lost\n", text)))

        wait_for(lambda: lines_accounted_for() >= 100)
        stream.drain(60)
        assert lines_accounted_for() == 100
        assert b"lost\n" in text
