"""Drains: invalid input, limits, other hosts' tokens and backups. `test_random_drains.py` tests the table of states."""

from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from coordd import limits
from coordd.access.builtin import JOIN
from coordd.errors import DeniedError
from coordd.messages import command as c
from coordd.messages import drain, levels
from coordd.messages import query as q
from coordd.messages.acl import AclEnrol, AclSetToken, AclStart
from coordd.messages.archive import ArchiveInfo, BeginRestore, FinishRestore, RestoreRows
from coordd.messages.timeline import ListTimeline, Timeline
from coordd.state.backups.export import Export
from tests.support.state.harness import SECOND, StateHarness, hashed, with_rules
from tests.unit.state.services.drained_host import NODE, NODE_ID, RUN, local, update

DAY = 86_400 * SECOND
HOST = replace(update(services=("web", "db")), run=RUN)
DRAIN, END = c.SetDrain(NODE, "web", "disk"), c.SetDrain(NODE, "web")
RECORD, EFFECT = drain.record("web", "disk"), drain.effect("web", "disk")
SESSION_CHECK = replace(
    update(replace(local("web"), type="session")), check_details=(c.CheckDetails(EFFECT.id, '{"SessionName":"job"}'),)
)


@pytest.fixture
def host(state: StateHarness) -> StateHarness:
    state.raise_level()
    state.done(HOST)
    return state


def checks(state: StateHarness) -> set[c.CheckDefinition]:
    return {info.check for info in state.get(q.Checks, q.ListChecks(NODE)).checks if info.check.id != "serfHealth"}


def events(state: StateHarness, service: str = "") -> list[tuple[str, str]]:
    rows = reversed(state.get(Timeline, ListTimeline(service=service)).rows)
    return [(row.what, row.text) for row in rows if row.what not in ("joined", "registered", "deregistered")]


def set_status(state: StateHarness, status: c.CheckStatus) -> None:
    state.done(c.SetNodeStatus(state.term, (c.NodeStatus(NODE, status),)))


def test_invalid_drains_change_nothing(host: StateHarness) -> None:
    for command in (c.SetDrain("N1", reason=""), c.SetDrain("n2"), c.SetDrain(NODE, "WEB", "")):
        host.failed(command, "not-found")
    host.failed(c.SetDrain(NODE, reason="x" * 100_000))
    host.refused(END)


def test_longest_instance_id_can_be_drained(host: StateHarness) -> None:
    service = c.ServiceDefinition("x" * limits.SERVICE_ID.size, "x")
    host.done(replace(update(), services=(service,)))
    host.done(c.SetDrain(NODE, service.id, ""))


def test_repeated_drain_replaces_the_reason(host: StateHarness) -> None:
    for command in (replace(DRAIN, reason=""), DRAIN, DRAIN):
        host.done(command)
    assert checks(host) == {RECORD, EFFECT}
    assert events(host) == [("drained", ""), ("drained", "disk")]


def test_node_has_at_most_256_records(host: StateHarness) -> None:
    host.done(update(replace(drain.record("other", ""), service_id="db"), c.CheckDefinition("_drain:ttl", "")))
    for name in map(str, range(256)):
        for command in (update(services=(name,)), c.SetDrain(NODE, name, ""), c.Deregister(NODE, name)):
            host.done(command)
    assert "has 256 drains" in host.failed(DRAIN)
    host.done(update(services=("0",)))
    for command in (c.SetDrain(NODE, "0", "another reason"), c.SetDrain(NODE, "1"), DRAIN):
        host.done(command)


@pytest.mark.parametrize(
    "squatter",
    [
        replace(RECORD, service_id="db"),
        replace(EFFECT, service_id="db"),
        replace(EFFECT, notes="forged"),
        replace(EFFECT, status="passing"),
        SESSION_CHECK.checks[0],
    ],
)
def test_drain_replaces_checks_that_have_its_ids(host: StateHarness, squatter: c.CheckDefinition) -> None:
    host.done(update(squatter))
    host.refused(END)
    host.done(DRAIN)
    assert checks(host) == {RECORD, EFFECT}
    host.done(END)
    assert not checks(host)
    happened = [what for what, _ in events(host)]
    assert happened.count("maintenance on") == happened.count("maintenance off")


def test_only_set_drain_changes_a_record(host: StateHarness) -> None:
    host.done(DRAIN)
    for command in (
        update(drain.record("db", "forged")),
        update(replace(RECORD, notes="forged")),
        update(replace(RECORD, service_id="db")),
        update(removed=(RECORD.id,)),
        c.Deregister(NODE, check_id=RECORD.id),
    ):
        assert "maint --node" in host.failed(command)
        host.done(replace(command, run=RUN if isinstance(command, c.Register) else RUN.id))
    host.done(update(RECORD, EFFECT))  # a client may write back what it has read
    assert checks(host) == {RECORD, EFFECT}


def test_ids_of_drains_mean_nothing_below_their_level() -> None:
    state = StateHarness(level=levels.DRAINS - 1)
    for command in (HOST, update(RECORD, EFFECT), update(removed=(RECORD.id, EFFECT.id))):
        state.done(command)
    assert [what for what, _ in events(state)] == ["maintenance on", "maintenance off"]


def test_drain_of_a_removed_instance_is_not_in_the_timelines_of_other_services(host: StateHarness) -> None:
    for command in (DRAIN, c.Deregister(NODE, "web"), END):
        host.done(command)
    assert events(host) == [("drained", "disk"), ("drain ended", "")]
    assert not events(host, "db")


# --- another host's token -----------------------------------------------------------------------------------------------


def is_authorized(state: StateHarness, command: c.Command) -> bool:
    """Return whether the token of the enrolled host h2 may send the command."""
    return all(permission.granted(state.authorizer("h2")) for permission in state.machine.required(command))


@pytest.fixture
def drained(host: StateHarness) -> StateHarness:
    host.done(AclStart("root", hashed("root")))
    host.done(AclSetToken("join", hashed("join"), method=JOIN))
    host.done(AclEnrol("h2", hashed("h2"), "h2", by="join"))
    set_status(host, "passing")
    host.done(DRAIN)
    return host


def external(*changes: c.Register | c.Deregister) -> list[c.Command]:
    return [replace(change, node=NODE.upper(), external=True) for change in changes]


def transaction(changes: list[c.Command]) -> c.Transaction:
    return c.Transaction(tuple(c.Step(change=change) for change in changes))  # type: ignore[arg-type]


ATTEMPTS: dict[str, list[c.Command]] = {
    "end": [END],
    "begin": [c.SetDrain(NODE, "db", "")],
    "remove the node": [c.Deregister(NODE), *external(c.Deregister(NODE))],
    "remove the record": external(c.Deregister(NODE, check_id="_DRAIN:WEB")),
    "move the record": external(update(replace(RECORD, service_id="db")), c.Deregister(NODE, "db")),
    "forge a record": [update(replace(drain.record("db", ""), service_id="db")), update(drain.record("db", ""))],
    "remove the effect": external(c.Deregister(NODE, check_id=EFFECT.id.upper())),
    "replace the effect": external(update(replace(EFFECT, id=EFFECT.id.upper(), status="passing", service_id="WEB"))),
    "move the effect": [update(replace(EFFECT, service_id="db")), c.Deregister(NODE, "db")],
    "write it twice": [update(local("web"), replace(EFFECT, status="passing"), removed=(EFFECT.id,))],
    "register again": [c.Deregister(NODE, "web"), update(replace(EFFECT, status="passing"), services=("web",))],
    "prepare a check": [
        c.Deregister(NODE, "web"),
        update(replace(EFFECT, service_id="db", status="passing")),
        update(services=("web",)),
    ],
    "respell the instance": external(c.Deregister(NODE, "web"), update(services=("WEB",))),
    "hide the record": [
        update(c.CheckDefinition("_DRAIN:WEB", "", "passing", "db")),
        *external(c.Deregister(NODE, "web"), update(services=("WEB",))),
    ],
    "session check": [SESSION_CHECK],
    "rename": [c.Register("h2", "10.0.0.2", NODE_ID, external=True)],
    "rename as an agent": [c.Register("h2", "10.0.0.2", NODE_ID, run=c.AgentRun("r2", (RUN.id,)))],
    "use the run": [replace(update(removed=(EFFECT.id,)), run=RUN), c.Deregister(NODE, check_id=RECORD.id, run=RUN.id)],
    "claim the node": [replace(update(removed=(RECORD.id,)), run=c.AgentRun("r2", (RUN.id,)))],
}


@pytest.mark.parametrize(
    "commands",
    [
        *(pytest.param(commands, id=name) for name, commands in ATTEMPTS.items()),
        *(
            pytest.param([transaction(commands)], id=f"{name} in a transaction")
            for name, commands in ATTEMPTS.items()
            if not isinstance(commands[0], c.SetDrain)
        ),
    ],
)
def test_other_host_cannot_change_a_drain(drained: StateHarness, commands: list[c.Command]) -> None:
    for command in map(drained.machine.known_ids, commands):
        if is_authorized(drained, command):
            drained.run(command)
    drained.done(c.CreateSession("s", NODE, "job"))  # the drained host's own program does this
    assert drain.reasons(checks(drained)) == {"web": "disk"}
    (entry,) = drained.get(q.Health, q.ServiceHealth("web")).entries
    assert (EFFECT.id, "critical") in {(info.check.id, info.check.status) for info in entry.checks}


def test_other_host_cannot_take_the_id_of_a_drained_node_that_is_about_to_fail(drained: StateHarness) -> None:
    """A command is authorized while earlier ones are in flight, and a failed node yields its id to any agent."""
    rename = c.Register("h2", "10.0.0.2", NODE_ID, run=c.AgentRun("r2"))
    assert not is_authorized(drained, rename)
    drained.done(END)
    assert is_authorized(drained, rename)
    drained.failed(rename, "conflict")


def test_denial_does_not_depend_on_the_state(drained: StateHarness) -> None:
    def denial(command: c.SetDrain) -> str:
        (permission,) = drained.machine.required(command)
        with pytest.raises(DeniedError) as error:
            permission.require(with_rules('{"service_prefix": {"": "write"}}'))
        return error.value.text

    commands = DRAIN, END, c.SetDrain(NODE, "missing", ""), c.SetDrain(NODE)
    denials = set(map(denial, commands))
    drained.done(c.Deregister(NODE))
    assert denials == set(map(denial, commands)) == {denial(END)}


# --- reaping and backups ------------------------------------------------------------------------------------------------


def test_only_a_drain_of_the_whole_node_delays_reaping_for_30_days_of_silence(host: StateHarness) -> None:
    delays = host.machine.drain_delays_reaping
    host.done(DRAIN)
    set_status(host, "critical")
    assert not delays(NODE, host.time)
    failed_at, host.time = host.time, host.time + DAY
    host.done(c.SetDrain(NODE, reason=""))
    assert (delays(NODE, failed_at + 30 * DAY - 1), delays(NODE, failed_at + 30 * DAY)) == (True, False)
    host.done(c.SetDrain(NODE))
    assert not delays(NODE, host.time)


def test_reaping_is_delayed_from_the_drain_on_if_the_failure_has_no_time(state: StateHarness) -> None:
    state.node(NODE)
    set_status(state, "critical")
    state.raise_level()
    state.done(c.SetDrain(NODE, reason=""))
    assert [state.machine.drain_delays_reaping(NODE, state.time + days * DAY) for days in (29, 30)] == [True, False]


def test_restore_keeps_drains(tmp_path: Path) -> None:
    old, new = StateHarness(str(tmp_path / "old.db"), level=levels.SUPPORTED), StateHarness(level=levels.SUPPORTED)
    for command in (HOST, DRAIN, c.SetDrain(NODE, reason="host"), update(local(""))):
        old.done(command)
    set_status(old, "critical")
    with closing(Export(tmp_path / "old.db")) as export:
        chunks = list(iter(export.next, b""))
    new.done(BeginRestore("r", ArchiveInfo(1, 1, 0, levels.SUPPORTED, False)))
    for number, chunk in enumerate(chunks):
        new.done(RestoreRows("r", number, chunk))
    new.done(FinishRestore("r", len(chunks)))
    new.done(c.Deregister(NODE, check_id=EFFECT.id))
    assert checks(new) == {RECORD, EFFECT, drain.record("", "host"), local("")}
    assert new.machine.drain_delays_reaping(NODE, new.time)
    new.done(END)
    new.done(c.SetDrain(NODE))
    assert checks(new) == {local("")}
