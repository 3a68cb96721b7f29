"""The agent's data directory: run ids, node identity, learned servers and check results."""

import asyncio
import errno
import os
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordd.errors import DiskFullError, StorageError
from coordd_agent.services import persistence as module
from coordd_agent.services.identity import Rename, Saved
from coordd_agent.services.persistence import MAX_RUNS, Persistence
from coordd_agent.services.store import fill_spare, write_durably, write_to_spare
from tests.support.waiting import eventually


def started(directory: Path) -> Persistence:
    persistence = Persistence(directory)
    persistence.close()  # release the directory's lock
    return persistence


def test_run_lists_its_predecessors_until_one_is_in_the_catalog(tmp_path: Path) -> None:
    runs = []
    for _ in range(3):
        persistence = started(tmp_path)
        runs.append(persistence.new_run())
        persistence.begin_run(runs[-1])
    assert [run.before for run in runs] == [(), (runs[0].id,), (runs[0].id, runs[1].id)]
    assert len({run.id for run in runs}) == 3
    asyncio.run(persistence.save_run(runs[-1]))
    assert started(tmp_path).new_run().before == (runs[-1].id,)


def test_only_the_last_runs_are_reported(tmp_path: Path) -> None:
    for _ in range(MAX_RUNS + 5):
        persistence = started(tmp_path)
        run = persistence.new_run()
        persistence.begin_run(run)
    assert len(run.before) == MAX_RUNS


def test_identity_is_read_as_saved_and_its_id_may_be_edited(tmp_path: Path) -> None:
    rename = Rename("h2", "new secret", "new id", "secret", "id")
    saved = Saved(name="h2", node_id="id", token="secret", rename=rename, servers={"a:1": "a"}, seeds={"b:1": "b"})
    persistence = started(tmp_path)
    assert persistence.identity(with_token=True) == Saved()
    persistence.save_identity(Saved(), saved)
    asyncio.run(persistence.save_servers({"a:1": "a"}, {"b:1": "b"}))
    assert persistence.identity(with_token=True) == saved
    persistence.save_identity(saved, replace(saved, rename=None))
    (tmp_path / "node-id").write_bytes(b"\xef\xbb\xbfmine\r\n")
    assert persistence.identity(with_token=True) == replace(saved, rename=None, node_id="mine")


async def test_new_seeds_are_saved_only_after_their_servers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    persistence = started(tmp_path)
    old, new = {"a:1": "old"}, {"a:1": "new"}
    await persistence.save_servers(old, old)

    def write(path: Path, content: bytes) -> None:
        if path.name == "servers.json":
            raise StorageError("I/O error")
        write_durably(path, content)

    async def saved_after_retry() -> Saved:
        retrying = asyncio.create_task(persistence.retry_writes())
        await asyncio.sleep(0)
        retrying.cancel()
        await asyncio.wait([retrying])
        return persistence.identity(with_token=False)

    with monkeypatch.context() as patch:
        patch.setattr(module, "write_durably", write)
        await persistence.save_servers(new, new)
        assert await saved_after_retry() == Saved(servers=old, seeds=old)
    assert await saved_after_retry() == Saved(servers=new, seeds=new)


async def test_only_urgent_and_first_results_are_saved_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A service whose check has no result after a crash would be missing from DNS."""
    monkeypatch.setattr(module, "RESULTS_INTERVAL_S", 3600.0)
    persistence = started(tmp_path)
    now = [b"1"]
    running = asyncio.ensure_future(persistence.run(lambda: now[-1]))
    persistence.save_results_soon(urgent=False)
    await eventually(lambda: persistence.results == b"1")
    now.append(b"2")
    persistence.save_results_soon(urgent=False)
    await asyncio.sleep(2 * module.URGENT_RESULTS_INTERVAL_S)
    assert persistence.results == b"1"
    now.append(b"3")
    persistence.save_results_soon(urgent=True)
    await eventually(lambda: persistence.results == b"3")
    running.cancel()


@pytest.mark.parametrize(
    ("number", "kind"), [(errno.ENOSPC, DiskFullError), (errno.EDQUOT, DiskFullError), (errno.EIO, StorageError)]
)
def test_failed_write_leaves_the_file_unchanged(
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
    assert {file: file.read_bytes() for file in tmp_path.iterdir()} == {path: b"old"}


@pytest.mark.parametrize("link", ["", "file.replaced", "backup"])
def test_spare_keeps_no_old_content_and_leaves_hard_links_intact(tmp_path: Path, link: str) -> None:
    """A crash during a swap leaves `file.replaced` as a link to the current file."""
    path = tmp_path / "file"
    write_durably(path, b"secret")
    fill_spare(path, 6)
    if link:
        os.link(path, tmp_path / link)
    write_to_spare(path, b"new")
    fill_spare(path, 3)
    contents = {file.name: file.read_bytes().strip(b"\0") for file in tmp_path.iterdir()}
    assert contents == {"file": b"new", "file.spare": b""} | ({link: b"secret"} if link == "backup" else {})
    assert path.read_bytes() == b"new"


async def test_write_fills_only_its_own_spare_and_short_ones(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    persistence = started(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(os, "posix_fallocate", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        await persistence.save_registrations(b"1")
    await persistence.save_registrations(b"2")
    assert (tmp_path / "runs.spare").stat().st_size
    monkeypatch.setattr(module, "fill_spare", spy := Mock(wraps=fill_spare))
    await persistence.save_registrations(bytes(10_000))
    assert spy.call_count == 1
    assert (tmp_path / "services.json.spare").stat().st_size > 10_000


def test_cancellation_during_an_urgent_save_is_not_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The agent's shutdown would wait forever for the task that saves results."""
    monkeypatch.setattr(module, "URGENT_RESULTS_INTERVAL_S", 0)

    async def run() -> None:
        persistence = started(tmp_path)
        saved: list[bytes] = []
        task = asyncio.create_task(persistence.run(lambda: saved.append(b"") or b"{}"))
        persistence.save_results_soon(urgent=False)
        await eventually(lambda: bool(saved) and (tmp_path / module.RESULTS_FILE).exists())
        await asyncio.sleep(0.05)  # let the task wait for an urgent result
        persistence.save_results_soon(urgent=True)
        task.cancel()
        async with asyncio.timeout(10):
            await asyncio.wait((task,))
        assert task.cancelled()

    asyncio.run(run())
