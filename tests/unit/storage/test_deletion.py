"""A large file is deleted in steps, off the caller's thread, and never under a reader."""

import os
import threading
from pathlib import Path

import pytest

from coordd.storage import deletion
from coordd.storage.deletion import STEP_BYTES, delete_gradually
from tests.support.descriptors import no_descriptors
from tests.support.waiting import wait_for

SIZE = 3 * STEP_BYTES + 1


@pytest.fixture
def large(tmp_path: Path) -> Path:
    (path := tmp_path / "large").touch()
    os.truncate(path, SIZE)
    return path


@pytest.fixture
def steps(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the sizes to which other threads truncate files."""
    sizes, truncate = list[int](), os.ftruncate

    def record(descriptor: int, size: int) -> None:
        assert threading.current_thread() is not threading.main_thread()
        sizes.append(size)
        truncate(descriptor, size)

    monkeypatch.setattr(os, "ftruncate", record)
    return sizes


def wait_for_deletions() -> None:
    wait_for(lambda: all(thread.name != "deletion" for thread in threading.enumerate()), "the deletions")


def test_rule_100_name_goes_at_once_and_space_in_steps(large: Path, steps: list[int]) -> None:
    delete_gradually(large)
    assert not large.exists()
    wait_for_deletions()
    assert steps == [3 * STEP_BYTES, 2 * STEP_BYTES, STEP_BYTES, 0]


def test_reader_keeps_the_content_until_it_closes(
    large: Path, steps: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    polls = list[float]()
    monkeypatch.setattr(deletion, "time", type("Time", (), {"sleep": staticmethod(polls.append)}))
    with large.open("rb") as reader:
        delete_gradually(large)
        wait_for(lambda: len(polls) > 2, "the deletion to wait")
        assert os.fstat(reader.fileno()).st_size == SIZE
    wait_for_deletions()
    assert steps[-1] == 0


def test_hard_link_keeps_the_content(large: Path) -> None:
    (link := large.with_name("link")).hardlink_to(large)
    delete_gradually(large)
    wait_for_deletions()
    assert link.stat().st_size == SIZE


def test_small_and_missing_files_need_no_thread(large: Path, steps: list[int]) -> None:
    os.truncate(large, STEP_BYTES)
    for _ in range(2):
        delete_gradually(large)
    wait_for_deletions()
    assert (large.exists(), steps) == (False, [])


@pytest.mark.slow
def test_file_is_deleted_without_a_descriptor(large: Path) -> None:
    with no_descriptors():
        delete_gradually(large)
    assert not large.exists()
