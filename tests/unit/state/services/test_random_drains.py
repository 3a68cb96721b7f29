"""Random writes leave the checks, answers and timeline that the table in `messages/drain.py` predicts."""

from dataclasses import dataclass, field
from typing import Literal, NamedTuple, get_args

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from coordd.messages import command as c
from coordd.messages import drain, levels
from coordd.messages import query as q
from coordd.messages.timeline import ListTimeline, Timeline
from coordd.state.machine import Machine
from tests.support.state.harness import StateHarness
from tests.unit.state.services.drained_host import NODE, RUN, UPDATE, local, update

INSTANCES = ("web", "db")
TABLE = {
    "none": {"begin": "drained", "end": "none", "on": "local", "off": "none"},
    "local": {"begin": "both", "end": "local", "on": "local", "off": "none"},
    "drained": {"begin": "drained", "end": "none", "on": "both", "off": "drained"},
    "both": {"begin": "both", "end": "local", "on": "both", "off": "drained"},
}
DRAINED, LOCAL = ("drained", "both"), ("local", "both")
Route = Literal["agent", "catalog", "transaction"]
Undoing = Literal["off", "removed_checks", "passing", "warning", "move", "session", "forged"]
"""The first two remove the check for maintenance. The others replace it with something that is no local version."""


class Action(NamedTuple):
    verb: str
    target: str
    """An instance's id, or "" for the node."""
    route: Route


VERBS = ("begin", "begin", "end", "on", "on", "register", "deregister", "sync", "old sync", *get_args(Undoing))
ACTIONS = st.builds(Action, *map(st.sampled_from, (VERBS, ("", "web", *INSTANCES), get_args(Route))))


@dataclass
class Model:
    states: dict[str, str] = field(default_factory=lambda: dict.fromkeys(("", *INSTANCES), "none"))
    registered: set[str] = field(default_factory=lambda: {"", *INSTANCES})
    timeline: list[tuple[str, str]] = field(default_factory=list)

    def step(self, target: str, column: str) -> None:
        old = self.states[target]
        new = self.states[target] = TABLE[old][column]
        for states, events in (DRAINED, ("drain ended", "drained")), (LOCAL, ("maintenance off", "maintenance on")):
            if (old in states) != (new in states):
                self.timeline.append((target or NODE, events[new in states]))

    def deregister(self, target: str) -> None:
        self.registered.discard(target)
        self.states[target] = TABLE[self.states[target]]["off"]

    def checks(self) -> set[c.CheckDefinition]:
        records = {drain.record(target, "disk") for target, state in self.states.items() if state in DRAINED}
        return records | {
            local(target) if self.states[target] in LOCAL else drain.effect(target, "disk")
            for target in self.registered
            if self.states[target] != "none"
        }


def sent_by(route: Route, command: c.Register | c.Deregister) -> c.Command:
    if route == "agent":
        return replace(command, run=RUN if isinstance(command, c.Register) else RUN.id)
    command = replace(command, node=NODE.upper(), external=True)
    return command if route == "catalog" else c.Transaction((c.Step(change=command),))


def undoing(verb: str, target: str, model: Model) -> c.Register | c.Deregister:
    check = local(target)
    if verb == "removed_checks":
        return update(removed=(check.id,))
    if verb == "off" or model.states[target] not in DRAINED or target not in model.registered:
        return c.Deregister(NODE, check_id=check.id)
    replacement = {
        "passing": replace(check, status="passing"),
        "warning": replace(check, status="warning"),
        "move": replace(check, service_id=max(model.registered - {target}, default=target), status="critical"),
        "session": replace(check, type="session"),
        "forged": drain.effect(target, "another reason"),
    }[verb]
    if replacement == check:
        return c.Deregister(NODE, check_id=check.id)
    details = c.CheckDetails(check.id, '{"SessionName":"job"}')
    fields = c.LaterFields("check", check.id, {"later": "z"})
    return replace(update(replacement), check_details=(details,), later_fields=(fields,))


def perform(action: Action, model: Model) -> list[c.Command]:
    """Update the model, and return the commands of the action."""
    verb, target, route = action
    if verb in ("begin", "end"):
        if verb == "end" or target in model.registered:
            model.step(target, verb)
        return [c.SetDrain(NODE, target, "disk" if verb == "begin" else None)]
    if verb == "on" and target in model.registered:
        model.step(target, "on")
        return [sent_by(route, update(local(target)))]
    if verb == "register":
        model.registered.add(target)
        return [sent_by(route, update(services=(target,) if target else ()))]
    if verb == "deregister" and target:
        model.deregister(target)
        return [sent_by(route, c.Deregister(NODE, target))]
    if verb == "deregister":
        model.states, model.registered = Model().states, {""}
        return [sent_by(route, c.Deregister(NODE)), sent_by("agent", UPDATE)]
    if verb in get_args(Undoing):
        command = undoing(verb, target, model)
        model.step(target, "off")
        return [sent_by(route, command)]
    own = [local(name) for name, state in model.states.items() if state in LOCAL]
    foreign = sorted(check.id for check in model.checks() if check not in own) if verb == "old sync" else []
    if route == "agent":
        return [sent_by("agent", c.Deregister(NODE, check_id=check_id)) for check_id in foreign]
    return [sent_by("agent", update(*own, removed=tuple(foreign), services=tuple(sorted(model.registered - {""}))))]


def passing_for_fabio(checks: set[c.CheckDefinition], registered: set[str]) -> set[str]:
    critical = {check.id for check in checks if check.status == "critical"}
    excluding = {"serfHealth", "_node_maintenance"}
    return {name for name in registered - {""} if not critical & {*excluding, f"_service_maintenance:{name}"}}


def assert_state(state: StateHarness, model: Model) -> None:
    infos = state.get(q.Checks, q.ListChecks()).checks
    checks = {info.check for info in infos}
    assert checks == model.checks()
    assert not any(info.definition for info in infos)
    serving = {name for name in model.registered - {""} if model.states[name] == model.states[""] == "none"}
    assert passing_for_fabio(checks, model.registered) == serving
    for name in model.registered - {""}:
        (entry,) = state.get(q.Health, q.ServiceHealth(name)).entries
        assert all(info.check.status == "passing" for info in entry.checks) == (name in serving)
    counts = state.get(q.ServiceNames, q.ListServices(counts=True)).counts
    assert counts is not None
    assert (counts.nodes.passing, counts.nodes.maintenance) == ((1, 0) if model.states[""] == "none" else (0, 1))
    assert {name: (of.passing, of.maintenance) for name, of in counts.services} == {
        name: (1, 0) if name in serving else (0, 1) for name in model.registered - {""}
    }
    troubles = state.get(q.ServiceNames, q.ListServices(troubles=True)).troubles
    assert troubles is not None
    assert [node.status for node in troubles.nodes] == ["maintenance"] * (model.states[""] != "none")
    assert {(of.name, of.status) for of in troubles.services} == {
        (name, "maintenance") for name in model.registered - {"", *serving}
    }
    events = reversed(state.get(Timeline, ListTimeline(limit=500)).rows)
    others = ("joined", "left", "registered", "deregistered")
    assert [(event.name, event.what) for event in events if event.what not in others] == model.timeline


@given(st.lists(ACTIONS, min_size=8, max_size=25))
def test_drains_follow_the_table(actions: list[Action]) -> None:
    state, model = StateHarness(level=levels.SUPPORTED), Model()
    state.done(sent_by("agent", update(services=INSTANCES)))
    for action in actions:
        before, content, index = (dict(model.states), set(model.registered)), state.content(), state.index
        is_impossible = action.verb == "begin" and action.target not in model.registered
        for command in perform(action, model):
            result = state.run(command)
            assert isinstance(result, c.Failure) == is_impossible, result
            assert not (isinstance(result, q.Transacted) and result.errors), result
        assert_state(state, model)
        if before == (model.states, model.registered) and action[:2] != ("deregister", ""):
            assert state.content() == content, "a write without effect has changed a row or an index"
        elif before[0] != model.states:
            assert min(state.ask(query).index for query in (q.ListChecks(), q.NodeCatalog(NODE))) > index
    assert state.machine.verify()
    batched = Machine.open(":memory:")
    batched.apply(1, state.log, held=True)
    assert batched.digest == state.machine.digest
    batched.close()
    state.close()
