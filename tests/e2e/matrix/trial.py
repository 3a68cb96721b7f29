"""Runs one trial on real processes. Each feature has a thread, so their waits overlap."""

import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from fnmatch import fnmatchcase
from pathlib import Path

from tests.e2e.matrix.datacenter import Datacenter
from tests.e2e.matrix.events import DENY, EVENTS
from tests.e2e.matrix.features import FEATURES, SHOWN
from tests.e2e.matrix.initial_states import INITIAL_STATES, InitialState
from tests.e2e.matrix.plan import Trial
from tests.e2e.matrix.procedures import Procedures
from tests.e2e.matrix.steps import SETTLE_S, RefusedError, Scene, Steps
from tests.e2e.matrix.verdicts import Verdict, decide_verdict
from tests.support.waiting import wait_for

STEADY_S = {"held": 10.5, "host": 3.0}
"""How long the observation must stay the same, by kind: longer than a TTL, or than the anti-entropy interval."""
_LEAVES_INITIAL_STATE = ("restored-elsewhere", "upgrade-rolled-back", "upgrade-finalized")


class User:
    """Sets up one feature, and observes it before and after the event."""

    def __init__(self, name: str, steps: Steps) -> None:
        self.name, self._feature, self._steps = name, FEATURES[name], steps.for_feature(name)
        self.before = ""
        self._due = "" if self._feature.kind == "held" else self._feature.meanwhile  # only a "freed" holder dies

    def observe_unused(self) -> None:
        if self._feature.kind == "freed":
            self.before = self._observe()

    def make(self) -> None:
        self._steps.run(self._feature.make)

    def observe_before(self) -> None:
        self.before = self.before or wait_for(self._stable_observation, f"a stable observation of {self.name}")
        assert fnmatchcase(" ".join(self.before.split()), SHOWN[self.name]), f"{self.name} shows: {self.before}"

    def meanwhile(self) -> None:
        lines, self._due = self._due, ""
        self._steps.run(lines)

    def change(self) -> None:
        self._steps.run("change")

    def mistake(self) -> None:
        if self._feature.kind in ("keys", "held", "freed"):
            self._steps.run("coordctl kv delete --recurse test/$own/")

    def find_difference(self) -> str:
        """Return "" if the earlier observation appears in time and stays, or else the last observation."""
        start = time.monotonic()
        while (seen := self._observe(after=True)) != self.before:
            if (waited_s := time.monotonic() - start) > SETTLE_S:
                return seen or "nothing"
            time.sleep(min(0.3 + waited_s / 2, SETTLE_S - waited_s))
        time.sleep(STEADY_S.get(self._feature.kind, 1))
        return "" if (seen := self._observe(after=True)) == self.before else f"right at first, then {seen}"

    def _observe(self, *, after: bool = False) -> str:
        return (self._steps.where if after else self._steps).observe(self._feature.observe)

    def _stable_observation(self) -> str:
        seen = self._observe()
        time.sleep(1)
        return seen if self._observe() == seen else ""


def run_trial(trial: Trial, old: str) -> list[Verdict]:
    """Return the verdict on each feature. `old` is the PYTHONPATH of the previous version.

    Raises:
        Exception: if the setup or the event did not finish, or a program crashed.
    """
    event, start = EVENTS[trial.event], INITIAL_STATES.get(trial.initial_state, InitialState())
    any_feature = FEATURES[trial.features[0]]
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="matrix-", ignore_cleanup_errors=True)))
        servers, source = max(event.servers, start.servers), old if event.old or start.old else ""
        datacenter = Datacenter(
            directory / "dc1",
            servers=servers,
            source=source,
            disk_mib=event.disk_mib,
            expect=start.expect,
            as_installed=start.as_installed,
        )
        scene = Scene(stack.enter_context(datacenter), stack)
        steps = Steps(scene, datacenter, {"own": "event"})
        procedures = Procedures(steps, event.servers, old)
        users = [User(name, steps) for name in trial.features]

        def for_all[T](action: Callable[[User], T]) -> list[T]:
            with ThreadPoolExecutor(len(users)) as pool:
                return list(pool.map(action, users))

        steps.commands |= procedures.commands | {
            "meanwhile": lambda: for_all(User.meanwhile),
            "change": lambda: for_all(User.change),
            "mistake": lambda: for_all(User.mistake),
        }
        steps.run('until {} POST /v3/kv/range {"key": "b64:none"}')
        steps.run(DENY if (trial.initial_state or any_feature.has_acls) and not start.as_installed else "")
        steps.run(f"{start.lines} \n {event.first}")
        for_all(User.observe_unused)
        scene.source = datacenter.agent.source
        for_all(User.make)
        steps.run(any_feature.finish)
        scene.source = ""
        for_all(User.observe_before)
        refusal = ""
        try:
            steps.run(event.lines)
        except RefusedError as error:
            refusal = str(error)
            for_all(User.meanwhile)
        differences = for_all(User.find_difference)
        scene.check_programs()
        if trial.initial_state and not refusal:
            procedures.assert_one_protected_cluster()
            steps.run("" if trial.event in _LEAVES_INITIAL_STATE else start.check)
        return [
            decide_verdict(user.name, trial.event, before=user.before, difference=difference, refusal=refusal)
            for user, difference in zip(users, differences, strict=True)
        ]
