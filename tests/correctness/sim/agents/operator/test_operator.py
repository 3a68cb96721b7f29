"""The simulated operator is reproducible, and its checks can fail."""

import io
from collections import Counter
from collections.abc import Iterator

import pytest

from tests.correctness.sim.agents.operator import host_procedures, procedures
from tests.correctness.sim.agents.operator.admin import Admin, StuckError
from tests.correctness.sim.agents.operator.advice import REACTIONS
from tests.correctness.sim.agents.operator.invariants import Invariants
from tests.correctness.sim.agents.operator.simulation import run
from tests.correctness.sim.agents.operator.site import open_site
from tests.correctness.sim.randomness import SeededRandom

pytestmark = pytest.mark.slow

SEED = 5


@pytest.fixture
def violations() -> dict[str, str]:
    return {}


@pytest.fixture
def admin(violations: dict[str, str]) -> Iterator[Admin]:
    """Return the operator of one server with released settings, which has one acknowledged write."""
    with open_site(SeededRandom("test")) as site:
        admin = Admin(site, Invariants(site, violations), REACTIONS, Counter())
        procedures.install(admin, servers=1, admit=False, is_released=True)
        admin.verify()
        assert violations == {}
        yield admin


def test_seed_reproduces_its_run() -> None:
    first, second = io.StringIO(), io.StringIO()
    assert run(SEED, first).failure == ""
    run(SEED, second)
    assert first.getvalue().splitlines() == second.getvalue().splitlines()


def test_unknown_advice_fails_the_run(admin: Admin, violations: dict[str, str]) -> None:
    admin.site.hosts[0].unread.append("turn it off and on again")
    with pytest.raises(StuckError):
        admin.read_logs()
    assert "does not understand: turn it off" in violations["the operator"]


def test_anonymous_access_is_detected(admin: Admin, violations: dict[str, str]) -> None:
    admin.run("coordctl acl default allow")
    admin.site.sleep(15)
    assert violations.keys() == {"a server", "the agent h1"}


def test_service_missing_from_dns_is_detected(admin: Admin, violations: dict[str, str]) -> None:
    assert admin.site.http("PUT", "/v1/agent/maintenance?enable=true", token=admin.token).status == 200
    admin.site.sleep(1)
    with pytest.raises(StuckError):
        admin.check_dns()
    assert "lacks h1 at h1, h1 at h2," in violations["DNS"]


def test_join_token_expires_while_idle(admin: Admin) -> None:
    while admin.site.wall_offset_s < 24 * 3600:
        host_procedures.idle(admin)
    admin.install_agent("late")
    admin.check_dns()
    assert admin.counts["advice: write_join_token"] == 1


def test_advice_that_loses_data_and_bootstraps_again_is_detected(admin: Admin, violations: dict[str, str]) -> None:
    admin.follow("start the server with an empty data directory", admin.site.hosts[0])
    admin.site.sleep(5)
    assert "destroyed the last copy of 1 acknowledged writes" in violations["advice"]
    assert "a second cluster" in violations
