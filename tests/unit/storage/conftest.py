"""A fixture that closes every open log after a test, like a process exit: without a final checkpoint."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coordd.storage.log_store import LogStore


@pytest.fixture(autouse=True)
def _close_logs(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    opened: list[LogStore] = []
    real = LogStore.open

    def opening(directory: Path, name: str, **options: Any) -> LogStore:
        opened.append(real(directory, name, **options))
        return opened[-1]

    monkeypatch.setattr(LogStore, "open", opening)
    yield
    for store in opened:
        store.abandon()
        store._connection.close()
