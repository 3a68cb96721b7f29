"""An agent publishes a problem only if it lasts."""

from coordd_agent.services.problem import Cause, Debounce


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
