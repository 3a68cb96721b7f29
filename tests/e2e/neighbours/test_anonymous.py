"""The costliest anonymous requests neither grow an agent nor cost another client its locks."""

import http.client
import itertools
import resource
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import psutil
import pytest

from tests.e2e.neighbours import quiet
from tests.e2e.neighbours.access import enable_access_control, start_agent
from tests.support.cluster import ServerCluster
from tests.support.costly.requests import EXPRESSIONS, TARGETS, Http, Request
from tests.support.etcd_client import DEADLINE_S

pytestmark = [pytest.mark.extended, pytest.mark.xdist_group("neighbours")]

REQUESTS, MAX_GROWTH, MEMORY_CAP = 1000, 50 << 20, 512 << 20
KINDS = (
    ("GET /v1/health/service/{service}", "a long path, blocking"),
    ("GET /v1/health/service/{service}", "a name at its limit, cached"),
    ("GET /v1/catalog/nodes", "many parameters and headers"),
    ("GET /v1/kv/{key*}", "field X-Consul-Token"),
    ("PUT /v1/catalog/register", "field .Checks: many"),
    ("PUT /v1/agent/service/register", "a long name"),
    ("PUT /v1/session/create", "field .Name: wide"),
    ("POST /v3/kv/range", "field too many lists"),
)


def costly_requests() -> Iterator[Request]:
    targets = {target.name: target for target in TARGETS}
    kinds: list[Callable[[int], Request]] = [targets[target].inputs()[name] for target, name in KINDS]
    for salt, build in enumerate(itertools.cycle([*EXPRESSIONS.values(), *kinds])):
        yield build(salt)


def send(address: str, request: Http) -> tuple[int, bytes]:
    with closing(http.client.HTTPConnection(address, timeout=DEADLINE_S)) as connection:
        connection.request(request.method, request.url, request.body, dict(request.headers))
        response = connection.getresponse()
        return response.status, response.read()


@pytest.mark.timeout(600)
def test_anonymous_requests_do_not_grow_the_agent(tmp_path: Path) -> None:
    with ServerCluster(tmp_path, extra='[raft]\nleader_placement = "off"') as cluster, ExitStack() as stack:
        cluster.bootstrap()
        enable_access_control(cluster)
        agent, etcd_address = start_agent(stack, cluster)
        quiet_client = quiet.QuietClient(stack, agent, etcd_address, "quiet")
        process = psutil.Process(agent.process.pid)
        before = process.memory_info()
        process.rlimit(resource.RLIMIT_DATA, (before.data + MEMORY_CAP,) * 2)
        statuses = Counter[int]()
        for request in itertools.islice(costly_requests(), REQUESTS):
            assert isinstance(request, Http)
            status, text = send(etcd_address if request.is_etcd else agent.http.removeprefix("http://"), request)
            statuses[status] += 1
            assert status < 500, (request.url[:100], text[:200])
            growth = process.memory_info().rss - before.rss
            assert growth < MAX_GROWTH, f"after {statuses.total()} requests, the last to {request.url[:100]}"
        print(f"the agent has grown by {growth / (1 << 20):.1f} MiB; statuses: {dict(statuses)}")
        quiet_client.assert_nothing_lost()
