"""An agent publishes a problem only if it lasts."""

from coordd.messages.check import CheckSpec
from coordd.messages.command import ServiceDefinition
from coordd.messages.node_check import PROBLEM_CHECK, REFUSED_CHECK
from coordd_agent.services.problem import Cause, Debounce
from coordd_agent.services.registry import Registry
from tests.unit.agent.support.registry import put_service


def published(observations: list[Cause | None]) -> list[Cause | None]:
    """Return what is published after each observation. They are 10 s apart."""
    state, results = Debounce(), []
    for number, cause in enumerate(observations):
        state = state.after(cause, 10.0 * number, 30.0)
        results.append(state.published)
    return results


def test_cause_that_flaps_is_never_published() -> None:
    assert not any(published([Cause.DETOUR, Cause.DETOUR, Cause.DETOUR, None] * 10))


def test_lasting_cause_is_published_until_it_ends() -> None:
    assert published([Cause.DETOUR] * 4 + [Cause.JOIN, None]) == [None] * 3 + [Cause.DETOUR] * 2 + [None]


def test_failing_check_of_a_user_with_the_same_id_is_not_replaced() -> None:
    registry, ids = Registry(), (PROBLEM_CHECK, REFUSED_CHECK)
    put_service(registry, ServiceDefinition("web", "web"), [CheckSpec(id=name, ttl_ms=60_000) for name in ids])
    registry.report_problem(Cause.DETOUR)
    registry.report_refused(1)
    assert [registry.catalog_checks()[name].status for name in ids] == ["critical", "critical"]
