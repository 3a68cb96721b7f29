"""The buffer of recent log lines for /v1/agent/monitor, and the logging of internal errors."""

import asyncio
import logging
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from coordd.errors import CoorddError, InternalError
from coordd_agent.runtime import internal_errors, log_monitor
from coordd_agent.runtime.internal_errors import INTERNAL_ERRORS, to_client_error
from coordd_agent.runtime.log_monitor import RecentLog

log = logging.getLogger("test")


@pytest.fixture
def no_lines_below_info() -> Iterator[None]:
    level = logging.getLogger().level
    logging.getLogger().setLevel(logging.INFO)
    yield
    logging.getLogger().setLevel(level)


@pytest.mark.usefixtures("no_lines_below_info")
async def test_reader_gets_each_line_of_its_level_once_and_blocks_for_more() -> None:
    recent = RecentLog()
    try:
        log.info("one")
        thread = threading.Thread(target=log.warning, args=("two",))
        thread.start()
        thread.join()
        last, lines = await recent.read(0, logging.WARNING, False)
        assert (last, [line.endswith("test: two") for line in lines]) == (2, [True])
        waiting = asyncio.create_task(recent.read(last, logging.WARNING, False))
        log.info("three")
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert not waiting.done()
        log.warning("four", extra={"facts": {"port": 80}})
        last, lines = await waiting
        assert (last, [line.partition("test: ")[2] for line in lines]) == (4, ["four: port=80"])
        # A position in the future comes from an earlier run of the agent.
        assert len((await recent.read(99, logging.INFO, False))[1]) == 4
    finally:
        recent.close()


async def test_slow_reader_is_notified_of_dropped_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_monitor, "MAX_LINES", 2)
    monkeypatch.setattr(log_monitor, "MAX_CHARACTERS", 10)
    recent = RecentLog()
    try:
        for number in range(5):
            log.error("line %d", number)
        await asyncio.sleep(0)
        last, lines = await recent.read(1, logging.INFO, False)
        assert (last, lines[0], lines[1].endswith("line 3")) == (4, "[2 lines dropped: read faster]", True)
        last, lines = await recent.read(last, logging.INFO, False)
        assert (last, len(lines)) == (5, 1)
    finally:
        recent.close()


# --- internal errors ---


def broken(text: str) -> None:
    raise RecursionError(text)


def test_internal_error_is_counted_and_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    before = INTERNAL_ERRORS.count
    with caplog.at_level(logging.ERROR, logger=internal_errors.__name__):
        for number in range(3):
            with pytest.raises(RecursionError) as raised:
                broken(str(number))
            assert isinstance(to_client_error(raised.value), InternalError)
    assert INTERNAL_ERRORS.count == before + 3
    assert len(caplog.records) == 1
    expected: Any = CoorddError("known")
    assert to_client_error(expected) is expected
    assert INTERNAL_ERRORS.count == before + 3
