"""The simulated operator is reproducible, and its checks can fail."""

import io
import json
import shutil
from collections import Counter
from collections.abc import Iterator

import pytest

from coordd_agent.services.persistence import kept_token
from tests.correctness.sim.agents.http import Response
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


def test_enrolment_revives_no_deleted_secret(admin: Admin, violations: dict[str, str]) -> None:
    while not admin.invariants.deleted_secrets:
        host_procedures.rotate_tokens(admin)
    admin.check_dns()
    assert violations == {}


def test_outdated_server_lifts_no_denial(admin: Admin, violations: dict[str, str]) -> None:
    procedures.grow(admin)
    host_procedures.revoke_behind_a_server(admin)
    assert violations == {}


@pytest.mark.parametrize("case", ["running", "stopped", "directory of 0.6", "enrolled by 0.6"])
def test_agent_replaces_its_secret_and_follows_restores(admin: Admin, case: str) -> None:
    site, agent = admin.site, admin.site.agents[1]

    def own_token(secret: str) -> Response:
        return site.http("GET", "/v1/acl/token/self", token=secret)

    def wait_for_token() -> str:
        """Return the agent's secret once its service is up to date, without following any advice."""
        assert site.run_until(lambda: own_token(kept_token(agent.data_dir)).status == 200, 60)
        site.redeploy(agent)
        assert site.run_until(lambda: (agent.name, agent.port) in site.resolve(site.agent), 60)
        return kept_token(agent.data_dir)

    first = wait_for_token()
    delete = f"coordctl acl token delete {own_token(first).json['AccessorID']}"
    procedures.back_up(admin)
    if case != "running":
        site.stop_agent(agent)
    if case == "directory of 0.6":
        (agent.data_dir / "secrets.json").unlink(missing_ok=True)
    if case == "enrolled by 0.6":
        (agent.data_dir / "secrets.json").write_text(json.dumps({"pending": first, "runs": ["an earlier run"]}))
    admin.run(delete)
    site.sleep(1)
    if not agent.up:
        site.start_agent(agent)
    second = wait_for_token()
    assert own_token(first).status == 403

    agent.join_token_file.unlink()
    procedures.restore(admin)
    assert wait_for_token() == first

    shutil.copy(admin.join_token_file, agent.join_token_file)
    admin.run(delete)
    site.sleep(1)
    assert wait_for_token() not in (first, second)
    assert (own_token(first).status, own_token(second).status) == (403, 403)


def test_standbys_are_promoted_under_faults(violations: dict[str, str]) -> None:
    with open_site(SeededRandom("test")) as site:
        admin = Admin(site, Invariants(site, violations), REACTIONS, Counter())
        procedures.install(admin, servers=3, admit=True, is_released=False)
        for _ in range(4):
            if not admin.standbys:
                procedures.add(admin)
            procedures.promote(admin)
    assert violations == {}


def test_no_fencing_token_or_revision_repeats_after_a_quorum_recovery(violations: dict[str, str]) -> None:
    with open_site(SeededRandom("test")) as site:
        admin = Admin(site, Invariants(site, violations), REACTIONS, Counter())
        procedures.install(admin, servers=3, admit=False, is_released=True)
        procedures.lose_majority(admin)
        admin.verify()
    assert violations == {}
