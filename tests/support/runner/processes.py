"""A pytest plugin that decides how tests start servers and agents.

A test without the marker `processes` fails, because it would run beside CPU-bound tests, where its timers can expire.
In other tests a program without a launcher is forked, so `coordd.testing.Cluster` starts in a quarter of the time.
A test of its default start runs pytest in another project.
"""

import functools
from collections.abc import Generator
from unittest import mock

import pytest

from coordd.processes.children import clean_environment
from coordd.testing.programs import LocalProgram
from tests.support.launchers import python_launcher

__all__ = ["ProcessGuard"]

_start = LocalProgram.start


@functools.wraps(_start)  # a test of the released API reads its signature
def _refuse(program: LocalProgram, **_: object) -> None:
    pytest.fail(f"the test starts {program.command}, so it needs @pytest.mark.processes")


@functools.wraps(_start)
def _fork(program: LocalProgram, *, guarded: bool = True) -> None:
    launcher = program.launcher
    if launcher is None and guarded and not program.wrapper:
        launcher = python_launcher(clean_environment(program.directory))
    with mock.patch.object(program, "launcher", launcher):
        _start(program, guarded=guarded)


class ProcessGuard:
    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        with mock.patch.object(LocalProgram, "start", _fork if item.get_closest_marker("processes") else _refuse):
            return (yield)
