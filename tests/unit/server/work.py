"""Measures the SQLite work of each event loop iteration, over all database connections."""

from typing import Any

import pytest

from coordd.state.file.meter import Meter
from tests.support.server.harness import RequestHarness


class WorkPerTurn:
    def __init__(self, server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
        self.maximum = self.total = 0
        meters, run_once, create = [server.node.machine.meter], server.run_once, Meter.__init__

        def created(meter: Meter, *arguments: Any) -> None:
            create(meter, *arguments)
            meters.append(meter)

        def counted() -> None:
            before = sum(meter.used for meter in meters)
            run_once()
            used = sum(meter.used for meter in meters) - before
            self.maximum, self.total = max(self.maximum, used), self.total + used

        monkeypatch.setattr(Meter, "__init__", created)
        monkeypatch.setattr(server, "run_once", counted)
