"""The pure rules of rolling restarts, and their saved form."""

import itertools

import pytest
from msgspec.structs import replace

from coordd.errors import InvalidError
from coordd.messages.command import ServiceDefinition
from coordd.messages.local import PollRestart
from coordd_agent.services import restarts
from coordd_agent.services.file_definitions import apply_files
from coordd_agent.services.registrations import (
    NO_REGISTRATIONS,
    Registrations,
    Restart,
    from_bytes,
    only_withdraws,
    register,
    remove_service,
    set_maintenance,
    to_bytes,
)
from coordd_agent.services.restarts import Observation, Ticket, decide, with_restart

WEB = register(NO_REGISTRATIONS, ServiceDefinition("web", "Web"))
WAITING = Restart("Web", "web", "web", "run")
DRAINING, RUNNING = replace(WAITING, phase="draining"), replace(WAITING, phase="running")
FAILED, RESUMED = replace(WAITING, phase="failed", failure="why"), replace(WAITING, failure="why")
FLAGS = (False, True)


@pytest.mark.parametrize("restart", [WAITING, RESUMED, DRAINING, replace(RESUMED, phase="draining")])
def test_decision_follows_its_contract(restart: Restart) -> None:
    kinds = [Ticket("n", *row) for row in itertools.product(("waiting", "running", "failed", ""), FLAGS, FLAGS)]
    queues = [(), *((kind,) for kind in kinds), *itertools.combinations(kinds[::2], 2)]
    for *facts, is_drain_over in itertools.product(FLAGS, queues, (1,), (0, 1), FLAGS, FLAGS, FLAGS):
        seen = Observation(*facts)
        phase, progress = decide(restart, PollRestart("web", "run", "turn"), seen, is_drain_over=is_drain_over)
        is_first = restart != WAITING or not any(ticket.is_older for ticket in seen.tickets)
        is_alone = all(ticket.state == "waiting" for ticket in seen.tickets)
        is_safe = is_first and is_alone and (seen.serving == 1 or not seen.is_healthy)
        if not seen.has_own_ticket:
            assert phase == restart.phase
        elif not is_safe:
            assert phase == "waiting"
        else:
            may_run = restart.phase == "draining" and seen.is_drain_published and is_drain_over
            assert phase == ("running" if may_run else "draining")
        assert (progress.state == "done") == (phase == "running")


@pytest.mark.parametrize("restart", [WAITING, DRAINING, RUNNING, FAILED, RESUMED])
@pytest.mark.parametrize("known", [WEB, set_maintenance(WEB, "web", "own"), remove_service(WEB, "web")])
def test_restart_survives_saving_and_a_reload(known: Registrations, restart: Restart) -> None:
    known = with_restart(known, restart)
    assert apply_files(from_bytes(to_bytes(known)), ())[0] == known


def test_restart_does_not_drain_another_service_with_its_id() -> None:
    known = register(with_restart(WEB, FAILED), ServiceDefinition("web", "db"))
    assert not known.effective_maintenance()
    assert not restarts.abandon(known, "web").restarts


def test_full_disk_allows_only_a_failure_or_an_early_stop() -> None:
    states = {row: with_restart(WEB, row) for row in (WAITING, DRAINING, RUNNING, FAILED)} | {None: WEB}
    allowed = {pair for pair in itertools.permutations(states, 2) if only_withdraws(states[pair[0]], states[pair[1]])}
    assert allowed == {(WAITING, None), (DRAINING, None), *((row, FAILED) for row in (WAITING, DRAINING, RUNNING))}


def test_request_of_another_run_changes_nothing() -> None:
    known = with_restart(WEB, RUNNING)
    assert restarts.stop(known, "web", "other", "why") is restarts.finish(known, "web", "other") is known


def test_ticket_has_only_short_printable_text() -> None:
    known = restarts.stop(with_restart(WEB, RUNNING), "web", "run", "\0x" * 1000)
    assert restarts.ticket_of(known.restarts["web"]).output == f"The restart of web has failed: {'x' * 100}."
    for run in ("", "a b", "x" * 65):
        with pytest.raises(InvalidError):
            restarts.begin(WEB, "web", run)
