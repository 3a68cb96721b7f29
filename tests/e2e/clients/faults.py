"""The faults of the contract suite. Each function injects its fault, and returns after the recovery."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from tests.e2e.clients.deployment import ROOT_TOKEN, Deployment
from tests.support.cluster import ServerProcess
from tests.support.waiting import wait_for

_STALL_S = 0.5


@dataclass(frozen=True)
class Fault:
    inject: Callable[[Deployment, Callable[[], None]], None]
    """Its second argument lets the trials make their calls. In an outage, that blocks until all have seen it."""
    is_outage: bool = False
    """Whether the fault lasts for longer than the timeout of a call."""
    stops_agent: bool = False

    @property
    def name(self) -> str:
        return self.inject.__name__

    @property
    def stops_quorum(self) -> bool:
        return self.is_outage and not self.stops_agent


def _find_roles(deployment: Deployment) -> tuple[ServerProcess, list[ServerProcess]]:
    leader = deployment.cluster.leader(ROOT_TOKEN)
    return leader, [server for server in deployment.cluster.servers if server is not leader]


@contextmanager
def _stalled_commits(deployment: Deployment, start_calls: Callable[[], None] = lambda: None) -> Iterator[ServerProcess]:
    """Pause the followers, and yield the leader while writes are in flight.

    These writes commit after the block. So a crash in the block loses their replies, and a retry without
    deduplication would apply them twice.
    """
    leader, followers = _find_roles(deployment)
    for follower in followers:
        follower.pause()
    try:
        start_calls()
        time.sleep(_STALL_S)
        yield leader
    finally:
        for follower in followers:
            follower.resume()


def no_fault(deployment: Deployment, start_calls: Callable[[], None]) -> None:
    start_calls()


def leader_killed(deployment: Deployment, start_calls: Callable[[], None]) -> None:
    with _stalled_commits(deployment, start_calls) as leader:
        leader.kill()
    deployment.cluster.leader(ROOT_TOKEN)
    leader.start()
    deployment.cluster.metrics(leader, ROOT_TOKEN)


def agent_restarted(deployment: Deployment, start_calls: Callable[[], None]) -> None:
    with _stalled_commits(deployment, start_calls):
        deployment.agent.kill()
    deployment.agent.start()


def agent_down(deployment: Deployment, start_calls: Callable[[], None]) -> None:
    with _stalled_commits(deployment):
        deployment.agent.kill()
    start_calls()
    deployment.agent.start()


def quorum_lost(deployment: Deployment, start_calls: Callable[[], None]) -> None:
    leader, followers = _find_roles(deployment)
    for follower in followers:
        follower.kill()
    wait_for(lambda: deployment.cluster.metrics(leader, ROOT_TOKEN)["role"] != "leader", "the leader to step down")
    start_calls()
    for follower in followers:
        follower.start()
    for follower in followers:
        deployment.cluster.metrics(follower, ROOT_TOKEN)
    deployment.cluster.leader(ROOT_TOKEN)


def token_rotated(deployment: Deployment, start_calls: Callable[[], None]) -> None:
    deployment.rotate_token()
    start_calls()


NO_FAULT = Fault(no_fault)
LEADER_KILLED = Fault(leader_killed)
AGENT_RESTARTED = Fault(agent_restarted, stops_agent=True)
AGENT_DOWN = Fault(agent_down, is_outage=True, stops_agent=True)
QUORUM_LOST = Fault(quorum_lost, is_outage=True)
TOKEN_ROTATED = Fault(token_rotated)
