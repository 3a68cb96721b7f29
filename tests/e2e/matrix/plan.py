"""Selects pairs of a feature and an event, and distributes them among clusters."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from tests.e2e.matrix.accepted import expected_refusal
from tests.e2e.matrix.events import EVENTS
from tests.e2e.matrix.features import FEATURES
from tests.e2e.matrix.initial_states import DRILLS, INITIAL_STATES


class Trial(NamedTuple):
    """One cluster, whose features go through one event together."""

    features: tuple[str, ...]
    event: str
    initial_state: str = ""
    """Set for a drill."""


def share_clusters(features: Iterable[str], event: str) -> list[tuple[str, ...]]:
    """Group the features that need the same cluster. A refusal affects all, so a feature that causes one is alone."""
    clusters: dict[object, list[str]] = {}
    for name in features:
        feature = FEATURES[name]
        is_alone = feature.is_alone or expected_refusal(name, event)
        clusters.setdefault(name if is_alone else (feature.has_acls, feature.finish), []).append(name)
    return [tuple(names) for names in clusters.values()]


def plan_matrix(features: Sequence[str] = (), events: Sequence[str] = ()) -> list[Trial]:
    """Return the trials for all pairs in which the event affects the feature's kind. The default is all of them."""
    return [
        Trial(shared, event)
        for event in events or EVENTS
        if not EVENTS[event].is_drill_only
        for shared in share_clusters(
            (name for name in features or FEATURES if EVENTS[event].affects(FEATURES[name])), event
        )
    ]


def plan_drills(initial_states: Sequence[str], features: Sequence[str] = (), events: Sequence[str] = ()) -> list[Trial]:
    """Return the trials for the drills from these initial states. The default feature is a key."""
    return [
        Trial(shared, event, initial_state)
        for initial_state in (INITIAL_STATES if "all" in initial_states else initial_states)
        for event in events or [*DRILLS, *INITIAL_STATES[initial_state].drills.split()]
        for shared in share_clusters(features or ["key"], event)
    ]
