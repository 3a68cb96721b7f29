"""Hooks and fixtures for all tests. Other fixtures live beside the tests that use them."""

import gc
import logging
import random
import signal
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from tests.support.runner import allowed_skips
from tests.support.runner.examples import take_examples
from tests.support.runner.installed_copy import find_difference
from tests.support.runner.leaks import LeakDetector
from tests.support.runner.needs import skip_without
from tests.support.runner.processes import ProcessGuard
from tests.support.runner.selection import is_not_needed, mark_by_path, select_quick
from tests.support.seeds import SEED


def pytest_configure(config: pytest.Config) -> None:
    if difference := find_difference():
        raise pytest.UsageError(difference)
    allowed_skips.pytest_configure(config)
    config.pluginmanager.register(LeakDetector(), "left-behind")
    config.pluginmanager.register(ProcessGuard(), "process-guard")
    take_examples()


def pytest_report_header() -> str:
    return f"COORDD_SEED={SEED}"


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exclude the collected tests from garbage collection, since they live until the end."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return is_not_needed(config, collection_path) or None  # False would overrule other plugins


def pytest_itemcollected(item: pytest.Item) -> None:
    mark_by_path(item)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    select_quick(config, items)
    for item in items:
        skip_without(item)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Escape lone surrogates in captured output, such as a logged file name. They would crash pytest-xdist."""
    report = yield
    report.sections = [(name, text.encode(errors="backslashreplace").decode()) for name, text in report.sections]
    return report


@pytest.fixture(scope="module", autouse=True)
def _freeze_survivors() -> None:
    """Exclude what earlier files left behind from garbage collection. Otherwise a collection takes a second."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _seed_random(request: pytest.FixtureRequest) -> None:
    """Give each test its own sequence from the module `random`, whichever tests ran before."""
    random.seed(f"{SEED} {request.node.name}")


@pytest.fixture(autouse=True)
def _restore_log_level() -> Iterator[None]:
    """A server that a test runs in this process sets the level, which would hide later tests' log records."""
    level = logging.getLogger().level
    yield
    logging.getLogger().setLevel(level)


@pytest.fixture(scope="session", autouse=True)
def _signals_of_a_terminal() -> None:
    """Handle the signals that `nohup` and `&` ignore, so that child processes start with the default action."""
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
