"""The last run of the command of `watch` and `template` sees the last state, whatever fails before."""

import json
import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from coordd.client.freshness import Freshness
from coordd.errors import CoorddError
from coordd.messages import query as q
from coordd.messages.client import ReadResult
from coordd_cli.core import connect
from coordd_cli.core.call import Call
from coordd_cli.core.settings import resolve
from coordd_cli.core.signals import Reload
from coordd_cli.watching.commands import template, watch
from coordd_cli.watching.subscriber import Subscriber
from tests.support.seeds import seeds

NOWHERE = Path("/nonexistent/coordctl.toml")
A, B = {"a": "1"}, {"a": "2", "b": "1"}
STATES = (A, B, {}, {"b": "1"}, {"a": "1", "c": "1"})
QUIET_S = 130
"""More than twice the longest backoff."""
State = dict[str, str]


class Killed(BaseException):
    pass


class Simulation:
    """Runs the real loop of a command in virtual time, with one of `events` each second.

    An event is a new state, "wait", "sighup" or "kill". Each run takes the next of `outcomes`: "ok",
    "fail" or "kill", each after its effect, or "refuse" without an effect.
    """

    agent = "http://simulated"

    def __init__(self, kind: str, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.kind, self.directory, self.now = kind, directory, 0.0
        self.state: State = A
        self.events: list[State | str] = []
        self.outcomes: list[str] = []
        self.runs: list[State] = []
        self.changes: list[list[tuple[str, str]]] = []
        self.applied: State = {}
        """What a command knows that uses only the `changes` of a watch."""
        self._reload = Reload()
        self._callbacks: list[Callable[[ReadResult], None]] = []
        link = SimpleNamespace(client=self, filtered=False, is_provisional=False, close=self._callbacks.clear)
        monkeypatch.setattr(connect, "Link", lambda *_, **__: link)
        monkeypatch.setattr(Subscriber, "now", staticmethod(lambda: self.now))
        monkeypatch.setattr(Subscriber, "wait", lambda _, deadline: deadline <= self.now or self._next_event())
        for module in (watch, template):
            monkeypatch.setattr(module, "run_handler", self._run_handler)
        (directory / "in").write_text('{% for pair in keys("") %}{{pair.key}}={{pair.value}} {% endfor %}')

    def play(self, events: Sequence[State | str], outcomes: Sequence[str] = ()) -> None:
        """Run until the events are over, and restart the command whenever it is killed."""
        self.events, self.outcomes = [*events], [*outcomes]
        while self.events:
            self._callbacks.clear()
            call = Call(resolve({}, {}, NOWHERE, NOWHERE))
            with suppress(Killed):
                if self.kind == "watch":
                    watch._Watch(call, ["reload"], False, self.directory / "seen", 0).run("kv", "", self._reload)
                else:
                    targets = [template._Target(f"{self.directory}/in:{self.directory}/out", None)]
                    run = template._Run(
                        call, targets, ["reload"], once=False, renames_in_shm=False, settle_s=0, timeout_s=0
                    )
                    run.run(self._reload)

    def subscribe(self, query: q.Query, callback: Callable[[ReadResult], None]) -> SimpleNamespace:
        self._callbacks.append(callback)
        callback(self._view())
        (freshness := Freshness(0.0)).confirm(0.0, float("inf"))
        return SimpleNamespace(freshness=freshness, error=None, close=lambda: None)

    def _view(self) -> ReadResult:
        pairs = tuple(q.KvPair(key, value.encode(), 0, 1, 1, 0, 1) for key, value in self.state.items())
        return ReadResult(int(self.now) + 1, q.KvPairs(pairs))

    def _next_event(self) -> None:
        self.now += 1
        event = self.events.pop(0) if self.events else "kill"
        if isinstance(event, dict):
            self.state = event
            for callback in self._callbacks:
                callback(self._view())
        elif event == "kill":
            raise Killed
        elif event == "sighup":
            self._reload.due = True

    def _run_handler(self, arguments: list[str], document: bytes = b"", **_: object) -> CoorddError | None:
        outcome = self.outcomes.pop(0) if self.outcomes else "ok"
        if outcome != "refuse":
            self._take_effect(document)
        if outcome == "kill":
            raise Killed
        return None if outcome == "ok" else CoorddError("reload has failed")

    def _take_effect(self, document: bytes) -> None:
        if self.kind == "template":
            self.applied = dict(word.split("=") for word in (self.directory / "out").read_text().split())
            self.runs.append(self.applied)
            return
        parsed = json.loads(document)
        self.runs.append({item["key"]: item["value"] for item in parsed["items"]})
        self.changes.append([(change["change"], change["id"]) for change in parsed["changes"]])
        for change in parsed["changes"]:
            self.applied.pop(change["id"], None)
            if change["change"] != "removed":
                self.applied[change["id"]] = change["item"]["value"]


@pytest.fixture(params=["watch", "template"])
def simulation(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Simulation:
    simulation = Simulation(request.param, tmp_path, monkeypatch)
    simulation.play(["wait"] * 3)
    assert simulation.runs == [A]
    return simulation


@seeds(25)
def test_last_run_sees_the_last_state(simulation: Simulation, seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(10):
        events = rng.choices([*STATES, *STATES, "wait", "sighup", "kill"], k=rng.randint(1, 6))
        outcomes = rng.choices(["ok", "fail", "fail", "refuse", "kill"], k=rng.randint(0, 4))
        simulation.play([*events, *["wait"] * QUIET_S], outcomes)
        assert simulation.runs[-1] == simulation.applied == simulation.state, (events, outcomes)
        runs = len(simulation.runs)
        simulation.play(["wait", "sighup", *["wait"] * 3])
        assert len(simulation.runs) == runs


@pytest.mark.parametrize("outcome", ["fail", "kill"])
def test_command_runs_again_if_its_change_is_taken_back(simulation: Simulation, outcome: str) -> None:
    simulation.play([B], [outcome])
    simulation.state = A
    simulation.play(["wait"] * QUIET_S)
    assert simulation.runs == [A, B, A]


@pytest.mark.parametrize("simulation", ["watch"], indirect=True)
@pytest.mark.parametrize(
    ("states", "changes"),
    [
        ([B, "wait"], [("changed", "a"), ("added", "b")]),
        ([B, A], [("changed", "a"), ("removed", "b")]),
        ([{}, A], [("added", "a")]),
        ([B, {"a": "1", "c": "1"}], [("changed", "a"), ("removed", "b"), ("added", "c")]),
    ],
)
def test_retry_has_each_item_of_the_failed_runs(simulation: Simulation, states: list, changes: list) -> None:
    simulation.play([*states, *["wait"] * QUIET_S], ["fail", "fail"])
    assert simulation.changes[2:] == [changes, changes]
