"""A pytest plugin that fails a test which starts a server or an agent without the marker `processes`.

Such a test would run beside CPU-bound tests, where its timers can expire.
"""

import functools
from collections.abc import Generator
from unittest import mock

import pytest

from coordd.testing.programs import LocalProgram

__all__ = ["ProcessGuard"]


@functools.wraps(LocalProgram.start)  # a test of the released API reads its signature
def _refuse(program: LocalProgram, **_: object) -> None:
    pytest.fail(f"the test starts {program.command}, so it needs @pytest.mark.processes")


class ProcessGuard:
    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        if item.get_closest_marker("processes"):
            return (yield)
        with mock.patch.object(LocalProgram, "start", _refuse):
            return (yield)
