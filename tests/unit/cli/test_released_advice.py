"""Tests that the command line does not repeat an older leader's advice to empty a data directory."""

import pytest

from coordd.errors import ConflictError
from coordd.messages.client import ClusterHealth
from coordd_cli.released_advice import safe_errors, with_safe_advice

RELEASED = (
    "server s2 has the data of another cluster, or of an earlier bootstrap of this one: move its data directory away,"
    " and start it with an empty one"
)


def test_autopilot_advises_keeping_the_data() -> None:
    replaced, other = with_safe_advice(ClusterHealth(True, 0, (), (RELEASED, "other"))).advice
    assert ("away" in replaced, "keep all data directories" in replaced, other) == (False, True, "other")


def test_refusal_of_add_peer_advises_keeping_the_data() -> None:
    with pytest.raises(ConflictError, match=r"^server s2 .*: keep all data directories"), safe_errors():
        raise ConflictError(RELEASED)
