"""Under random writes a scrub completes, never raises a false alarm, and finds each planted damage."""

import random
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

import pytest

from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages.key_bytes import BYTES
from coordd.state.file.meter import OverBudgetError
from coordd.state.file.scrub import LiveScrub
from tests.support.seeds import seeds
from tests.support.state import exported
from tests.support.state.harness import StateHarness, entry
from tests.unit.state.file.damage import Row, Saboteur, after, sabotage, scrub_live, use_layout


class Workload:
    """Writes keys in random order. It leaves the keys that end with "!" alone, unless it restores."""

    def __init__(self, path: Path, seed: int) -> None:
        self.path, self.rng = path, random.Random(seed)
        self.state = StateHarness(str(path), level=levels.SUPPORTED)
        self.machine = self.state.machine
        self.state.session("s1")
        self.apply([self.put() for _ in range(60)])
        self.restores = 0
        self.archive = exported.archive(self.state)

    def key(self) -> str:
        return self.rng.choice(("a", "B", "é", f"k{chr(BYTES + 200)}", "\U0001f600")) + str(self.rng.randrange(30))

    def put(self) -> c.KvPut:
        return c.KvPut(self.key(), self.rng.randbytes(self.rng.choice((1, 1500, 5000))))

    def apply(self, commands: list[c.Command], held: bool = False, budget: int | None = None) -> None:
        entries = [(1, entry(command, self.state.time)) for command in commands]
        with suppress(OverBudgetError):
            self.machine.apply(self.machine.applied + 1, entries, held=held, budget=budget)

    def write(self) -> None:
        rng = self.rng
        commands: list[c.Command] = [
            self.put() if rng.random() < 0.7 else c.KvDelete(self.key()) for _ in range(rng.randrange(1, 5))
        ]
        if rng.random() < 0.3:
            commands.append(c.Transaction((c.Step(change=self.put()), c.Step(change=c.KvPut("never", b"", cas=1)))))
        self.apply(commands, held=rng.random() < 0.6, budget=rng.choice((None, None, 40)))
        if rng.random() < 0.5:
            self.machine.file.rows.flush()
        if rng.random() < 0.1:
            self.machine.release_pages(1 << 20, after(3))
            assert self.machine.checkpoint(), "no read transaction outlasts a step"

    def write_or_restore(self) -> None:
        if self.rng.random() < 0.03:
            self.restores += 1
            exported.restore(self.state, *self.archive)
        else:
            self.write()


@pytest.fixture(params=[True, False], ids=["rowid", "without rowid"])
def start(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[[int], Workload]]:
    use_layout(monkeypatch, request.param)
    started: list[Workload] = []

    def create(seed: int) -> Workload:
        started.append(Workload(tmp_path / f"{seed}.db", seed))
        return started[-1]

    yield create
    for workload in started:
        workload.state.close()


@pytest.mark.slow
@seeds(2, in_the_gate=1)
def test_intact_state_is_never_reported(start: Callable[[int], Workload], seed: int) -> None:
    workload = start(seed)
    for rows in (4, 9):
        assert scrub_live(workload.path, workload.machine, rows, workload.write_or_restore) == ""
    assert workload.restores
    workload.machine.commit()
    assert workload.machine.verify()


DAMAGE: dict[str, Callable[[Saboteur, Row, Row], None]] = {
    "missing row": lambda saboteur, row, old: saboteur.delete(row),
    "outdated row": lambda saboteur, row, old: saboteur.update(row, old),
    "missing entry": lambda saboteur, row, old: saboteur.remove_entry("kv_by_session", row),
    "extra entry": lambda saboteur, row, old: saboteur.add_entry("kv_by_session", (row[0] + "!", *row[1:])),
    "wrong entry": lambda saboteur, row, old: saboteur.replace_entry(
        "kv_by_session", row, ["s2" if value == "s1" else value for value in row]
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("damage", DAMAGE)
def test_damage_is_found_under_writes(start: Callable[[int], Workload], damage: str) -> None:
    workload = start(len(damage))
    key = workload.key() + "!"
    with sabotage(workload.path, "kv") as saboteur:
        workload.state.done(c.KvPut(key, b"old", acquire="s1"))
        (old,) = saboteur.select("key = ?", key)
        workload.state.done(c.KvPut(key, b"new"))
        (row,) = saboteur.select("key = ?", key)
        DAMAGE[damage](saboteur, row, old)
    finding = scrub_live(workload.path, workload.machine, 5, workload.write)
    assert ("rows of table kv" if "row" in damage else "kv_by_session") in finding or "malformed" in finding


@pytest.mark.slow
def test_scrub_completes_although_keys_are_appended_faster_than_it_reads(start: Callable[[int], Workload]) -> None:
    workload, numbers = start(0), count()

    def append() -> None:
        workload.apply([c.KvPut(f"\U0001f601{next(numbers):09}", b"") for _ in range(12)])

    assert scrub_live(workload.path, workload.machine, 10, append) == ""


def test_overrun_grows_with_inserted_rows(start: Callable[[int], Workload]) -> None:
    workload, numbers, overruns = start(0), count(), []
    with closing(LiveScrub(workload.path, workload.machine)) as scrub:
        while "kv" not in scrub.work:
            assert scrub.step(after(1)) is None
        assert scrub.overrun < 1
        for _ in range(30):
            workload.apply([c.KvPut(f"c{next(numbers):09}", b"") for _ in range(12)])
            assert scrub.step(after(10)) is None
            overruns.append(scrub.overrun)
    assert overruns == sorted(overruns)
    assert overruns[-1] > 3.6, "all inserted rows count, so that the next scan of the table does not begin slowly"


def test_unreported_commit_is_no_damage(start: Callable[[int], Workload]) -> None:
    workload = start(0)
    with closing(LiveScrub(workload.path, workload.machine)) as scrub:
        while "kv" not in scrub.work:
            assert scrub.step(after(1)) is None
        workload.machine.observe("kv", None)
        workload.apply([c.KvPut("!", b"before the cursor")])
        assert scrub.step(lambda: False) == ""
