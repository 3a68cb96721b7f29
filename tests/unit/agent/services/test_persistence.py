"""The agent's data folder: what is written is there or was refused, and each start knows the runs before it."""

import asyncio
import errno
import os
from pathlib import Path

import pytest

from coordd.errors import DiskFullError, StorageError
from coordd_agent.services import persistence as module
from coordd_agent.services.persistence import MAX_RUNS, Persistence
from coordd_agent.services.store import write_durably
from tests.support.waiting import eventually


def started(directory: Path) -> Persistence:
    keeper = Persistence(directory)
    keeper.close()  # for the next one
    return keeper


def test_a_run_knows_those_before_it_until_the_catalog_knows_one(tmp_path: Path) -> None:
    runs = []
    for _ in range(3):
        keeper = started(tmp_path)
        runs.append(keeper.new_run())
        keeper.begin_run(runs[-1])
    assert [run.before for run in runs] == [(), (runs[0].id,), (runs[0].id, runs[1].id)]
    assert len({run.id for run in runs}) == 3
    asyncio.run(keeper.save_run(runs[-1]))
    assert started(tmp_path).new_run().before == (runs[-1].id,)


def test_only_the_last_runs_are_reported(tmp_path: Path) -> None:
    for _ in range(MAX_RUNS + 5):
        keeper = started(tmp_path)
        run = keeper.new_run()
        keeper.begin_run(run)
    assert len(run.before) == MAX_RUNS


def test_node_id_is_generated_once_and_may_be_edited(tmp_path: Path) -> None:
    drawn = started(tmp_path).node_id()
    assert started(tmp_path).node_id() == drawn
    (tmp_path / "node-id").write_bytes(b"\xef\xbb\xbfmine\r\n")
    assert started(tmp_path).node_id() == "mine"


def test_a_node_keeps_its_name_while_the_host_has_none(tmp_path: Path) -> None:
    """As for a moment after a boot: its services would be registered on a node `localhost`."""
    assert started(tmp_path).node_name("localhost") == "localhost"
    assert started(tmp_path).node_name("h1") == "h1"
    assert started(tmp_path).node_name("localhost") == "h1"
    assert started(tmp_path).node_name("renamed") == "renamed"


def test_servers_that_were_learned_count_until_the_file_names_another_cluster(tmp_path: Path) -> None:
    """The file may be old, and all that it names be replaced by now."""
    learned, old, moved = {"10.0.0.1:1": "a", "10.0.0.2:1": "b"}, {"10.0.0.9:1": "gone"}, {"10.0.0.1:1": "another"}
    keeper = started(tmp_path)
    assert keeper.learned_servers(old) == ({}, {})
    asyncio.run(keeper.save_servers(learned))
    for configured in (old, {"alpha:1": "a"}, {"10.0.0.7:1": "new", "10.0.0.2:1": "b"}):
        assert started(tmp_path).learned_servers(configured) == (learned, {})
    for _ in range(2):
        assert started(tmp_path).learned_servers(moved) == ({}, {})


def test_servers_that_an_earlier_version_learned_are_in_reserve(tmp_path: Path) -> None:
    """It did not write down what its file named then."""
    (tmp_path / "servers.json").write_text('{"10.0.0.1:1": "a"}')
    assert started(tmp_path).learned_servers({"10.0.0.9:1": "gone"}) == ({}, {"10.0.0.1:1": "a"})
    assert started(tmp_path).learned_servers({"10.0.0.9:1": "a"}) == ({"10.0.0.1:1": "a"}, {})


async def test_first_results_are_saved_at_once_and_later_ones_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A service whose check has no result after a crash is not in DNS."""
    monkeypatch.setattr(module, "RESULTS_INTERVAL_S", 3600.0)
    keeper = started(tmp_path)
    now = [b"1"]
    running = asyncio.ensure_future(keeper.run(lambda: now[-1]))
    keeper.save_results_soon(urgent=False)
    await eventually(lambda: keeper.results == b"1")
    now.append(b"2")
    keeper.save_results_soon(urgent=False)
    await asyncio.sleep(2 * module.URGENT_RESULTS_INTERVAL_S)
    assert keeper.results == b"1"
    now.append(b"3")
    keeper.save_results_soon(urgent=True)
    await eventually(lambda: keeper.results == b"3")
    running.cancel()


@pytest.mark.parametrize(
    ("number", "kind"), [(errno.ENOSPC, DiskFullError), (errno.EDQUOT, DiskFullError), (errno.EIO, StorageError)]
)
def test_a_file_that_cannot_be_written_stays_as_it_was(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, kind: type[Exception]
) -> None:
    path = tmp_path / "file"
    write_durably(path, b"old")

    def fail(descriptor: int) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(StorageError) as caught:
        write_durably(path, b"new")
    assert type(caught.value) is kind
    assert path.read_bytes() == b"old"


def test_an_end_that_comes_with_the_first_result_of_a_check_is_noticed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The agent would wait for ever for the task that writes results."""
    monkeypatch.setattr(module, "URGENT_RESULTS_INTERVAL_S", 0)

    async def run() -> None:
        keeper = started(tmp_path)
        saved: list[bytes] = []
        task = asyncio.create_task(keeper.run(lambda: saved.append(b"") or b"{}"))
        keeper.save_results_soon(urgent=False)
        await eventually(lambda: bool(saved) and (tmp_path / module.RESULTS_FILE).exists())
        await asyncio.sleep(0.05)  # now it waits for a first result
        keeper.save_results_soon(urgent=True)
        task.cancel()
        async with asyncio.timeout(10):
            await asyncio.wait((task,))
        assert task.cancelled()

    asyncio.run(run())
