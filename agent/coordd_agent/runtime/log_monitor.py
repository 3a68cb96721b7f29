"""Keeps the agent's last log lines in memory, for `/v1/agent/monitor` and `coordctl monitor`."""

import asyncio
import json
import logging
import time
from collections import deque
from collections.abc import AsyncGenerator, Mapping
from contextlib import suppress
from typing import NamedTuple

LEVELS = {
    "trace": logging.DEBUG,
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warn": logging.WARNING,
    "err": logging.ERROR,
    "error": logging.ERROR,
}
"""Consul's names of the log levels."""
MAX_LINES = 512
"""How many lines are kept. A slow reader misses some."""
MAX_CHARACTERS = 256 * 1024
"""Maximum size of one response, excluding its last line."""
_NAMES = {"WARNING": "WARN", "CRITICAL": "ERROR"}


class _Line(NamedTuple):
    number: int
    created: float
    level: int
    module: str
    message: str
    facts: Mapping[str, object]

    def render(self, as_json: bool) -> str:
        at = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(self.created)) + f".{int(self.created % 1 * 1000):03d}Z"
        name = logging.getLevelName(self.level)
        level = _NAMES.get(name, name)
        if as_json:
            fields = {"@level": level.lower(), "@message": self.message, "@module": self.module, "@timestamp": at}
            return json.dumps({**fields, **self.facts}, default=str)
        suffix = "".join(f" {name}={value}" for name, value in self.facts.items())
        return f"{at} [{level}]".ljust(33) + f"{self.module}: {self.message}{':' if suffix else ''}{suffix}"


class RecentLog(logging.Handler):
    """The last log lines of this process. It must be created on the running event loop."""

    def __init__(self) -> None:
        super().__init__()
        self.last = 0
        """Number of the newest line. The first line has the number 1."""
        self._lines: deque[_Line] = deque(maxlen=MAX_LINES)
        self._changed = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        logging.getLogger().addHandler(self)

    def close(self) -> None:
        logging.getLogger().removeHandler(self)
        super().close()

    def emit(self, record: logging.LogRecord) -> None:
        """Add a log record. Any thread may call this."""
        line = record.created, record.levelno, record.name, record.getMessage(), getattr(record, "facts", {})
        with suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(self._add, line)

    def _add(self, line: tuple[float, int, str, str, Mapping[str, object]]) -> None:
        self.last += 1
        self._lines.append(_Line(self.last, *line))
        self._changed.set()
        self._changed = asyncio.Event()

    async def read(self, after: int, level: int, as_json: bool) -> tuple[int, list[str]]:
        """Wait for lines after line number `after`, and return the number to continue from and the
        lines. A number in the future comes from an earlier agent run, and returns all lines."""
        after = after if after <= self.last else 0
        while True:
            lines, size = [], 0
            if after and self._lines and self._lines[0].number > after + 1:
                lines.append(f"[{self._lines[0].number - after - 1} lines dropped: read faster]")
            for line in self._lines:
                if line.number > after and size < MAX_CHARACTERS:
                    after = line.number
                    if line.level >= level:
                        lines.append(line.render(as_json))
                        size += len(lines[-1])
            if lines:
                return after, lines
            await self._changed.wait()


async def watch_log(log: RecentLog, level: int, as_json: bool) -> AsyncGenerator[bytes]:
    """Yield new log lines until closed. The first item is empty, and signals that the watch has
    started."""
    after = log.last
    yield b""
    while True:
        after, lines = await log.read(after, level, as_json)
        yield "".join(f"{line}\n" for line in lines).encode(errors="replace")
