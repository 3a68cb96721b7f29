"""The permissions in `docs/reference/http.md` suffice for each HTTP route, and a token with fewer is never misled.

With exactly these permissions, a token gets a management token's response, whether its rules cover all
names or list each one. With one permission less, a write is denied, and a read is denied or only omits
something. `route_cases.py` has the requests.
"""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from coordd.access.rules import WHOLES
from coordd.messages import acl
from coordd.messages.command import Register, ServiceDefinition
from coordd_agent.consul.endpoint import Endpoint
from coordd_agent.consul.routes import ENDPOINTS
from tests.support.state.harness import hashed
from tests.unit.access import permission_matrix as matrix
from tests.unit.access import route_cases
from tests.unit.access.reuse import Reused
from tests.unit.access.route_cases import Case
from tests.unit.agent.consul.random_bodies import ENDLESS
from tests.unit.agent.consul.served import ConsulApi, Response

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("real_io")]

Levels = Mapping[str, str]
"""The access level for each resource."""

REFERENCE = Path(__file__).parents[3] / "docs" / "reference" / "http.md"
DOCUMENTED = dict(re.findall(r"^\| `(\w+ /\S*)` \| (.*?) \|", REFERENCE.read_text(encoding="utf-8"), re.MULTILINE))
ROUTES = {f"{endpoint.method} {endpoint.path}": endpoint for endpoint in ENDPOINTS}
NOT_COMPARED = ("/v1/acl/token/self", "/v1/internal/acl/authorize", "/v1/snapshot")
"""These responses describe the caller, or have the time."""
FILTERED = "x-consul-results-filtered-by-acls"
WITHOUT_HEADER = ("/v1/txn", "/v1/coordinate/datacenters", "/v1/catalog/services")
"""These routes of Consul omit results of a transaction, or the servers, without that header."""
SUMMARIES = ("/v1/coordd/keys/count", "/v1/coordd/status", "/v1/coordd/troubles", "/metrics/services")
"""These routes count the visible entries."""
NEED_ALL_NAMES = ("/v1/coordd/status",)
"""These routes report that a token which lists names may not see everything."""
STATUSES = {
    "/": 301,
    "/v1/agent/health/service/id/{id*}": 503,
    "/v1/agent/health/service/name/{name*}": 503,
    "/v1/operator/keyring": 500,
}
"""The status for a management token, unless it is 200."""
HIDDEN_AS_MISSING = ("/v1/agent/service/", "/v1/agent/check/", "/v1/agent/health/service/id/", "/v1/catalog/deregister")
"""These routes return 404 for a hidden object."""


def parse(text: str) -> Levels:
    return dict(re.findall(r"(\w+):(read|write)", text))


def needed(route: str, case: Case) -> Levels:
    """Return the case's permissions. In the reference, a clause that begins with "for" or "with" is conditional."""
    text = DOCUMENTED[route.replace("*", "")]
    if not case.needs:
        return parse(" ".join(clause for clause in text.split("; ") if not clause.startswith(("for ", "with "))))
    assert all(f"`{permission}`" in text for permission in case.needs.split()), f"{case}: not in {text!r}"
    return parse(case.needs)


def one_less(levels: Levels) -> Iterator[tuple[str, Levels]]:
    """Yield each resource with the levels that lack it, and with those that only read it."""
    for resource, level in levels.items():
        others = {name: kept for name, kept in levels.items() if name != resource}
        yield resource, others
        if level == "write":
            yield resource, others | {resource: "read"}


def one_name_less(endpoint: Endpoint, levels: Levels) -> list[str]:
    """Return policies that each hide one node or service from a read."""
    if endpoint.method != "GET" or endpoint.path in SUMMARIES:
        return []
    names = [name for resource in ("node", "service") if resource in levels for name in route_cases.NAMES[resource]]
    return [rules(levels, by_name=True, without=name) for name in names]


def rules(levels: Levels, *, by_name: bool = False, without: str = "") -> str:
    """Return a policy with these levels. It is also the secret of its token."""
    policy: dict[str, object] = {}
    for resource, level in levels.items():
        if resource in WHOLES:
            policy[resource] = level
        elif by_name and resource in route_cases.NAMES:
            policy[resource] = {name: level for name in route_cases.NAMES[resource] if name != without}
        else:
            policy[f"{resource}_prefix"] = {"": level}
    return json.dumps(policy, separators=(",", ":"))


@asynccontextmanager
async def served(policies: list[str]) -> AsyncIterator[ConsulApi]:
    async with route_cases.served() as api:
        for number, policy in enumerate(policies):
            name = f"least{number}"
            api.cluster.state.done(acl.AclSetPolicy(f"{number:08}-1111-0000-0000-000000000000", name, policy))
            api.cluster.state.done(acl.AclSetToken(name, hashed(policy), grants=acl.Grants((name,))))
        yield api


async def send(agents: Reused[ConsulApi], endpoint: Endpoint, case: Case, secret: str) -> tuple[Response, bool]:
    """Return the response in the initial state, and whether the request had an effect."""
    api = await agents.get()
    if (endpoint.method, endpoint.path) == ("PUT", "/v1/snapshot"):
        case = case._replace(body=(await api.get("/v1/snapshot", **{"X-Consul-Token": "root"})).body)
        agents.keep()
    try:
        async with asyncio.timeout(0.1 if endpoint.path in ENDLESS else None):
            response = await api.ask(endpoint.method, case.target, case.body, {"X-Consul-Token": secret})
    except TimeoutError:
        response = Response(200, {}, b"a stream")
    return response, agents.is_changed


def shown(response: Response) -> str:
    return f"{response.status} {response.body[:600]!r}"


def is_denial(case: Case, response: Response) -> bool:
    if response.status == 404:
        return case.target.startswith(HIDDEN_AS_MISSING)
    return response.status == 403 or (response.status == 409 and b"Permission denied" in response.body)


def is_part(part: Any, whole: Any) -> bool:
    """Return whether a JSON value only omits entries of another, or blanks its fields."""
    if isinstance(part, dict) and isinstance(whole, dict):
        return all(name in whole and is_part(value, whole[name]) for name, value in part.items())
    if isinstance(part, list) and isinstance(whole, list):
        return all(any(is_part(item, other) for other in whole) for item in part)
    return part is None or part == "" or part == whole


def is_filtered(endpoint: Endpoint, response: Response, full: Response) -> bool:
    """Return whether a response at most omits something, and then has the header that says so."""
    if response.status == 404 and not response.body:  # Consul's empty result for keys and coordinates
        return True
    if response.status != full.status:
        return False
    if matrix.same(response, full):
        return True
    if FILTERED not in response.headers and endpoint.path not in WITHOUT_HEADER:
        return False
    document = response.json
    if endpoint.path == "/v1/coordd/keys/count":
        return bool(document["Count"] <= full.json["Count"])
    if endpoint.path == "/v1/coordd/status":
        known = [item for item in document["Items"] if item["Level"] != "unknown" and "missing" not in item["Text"]]
        return known != document["Items"] and is_part(known, full.json["Items"])
    if endpoint.path == "/v1/coordd/keys/versions":  # `Enabled` is about the readable keys
        document["Enabled"] = None
    if endpoint.path == "/v1/coordd/troubles":  # this field is about the token
        document["SeesAllNodes"] = None
    return is_part(document, full.json)


def is_same(endpoint: Endpoint, response: Response, full: Response) -> bool:
    if endpoint.path in NOT_COMPARED or (endpoint.method != "GET" and endpoint.path != "/v1/txn"):
        return response.status == full.status  # the body of a write may have a random ID
    if endpoint.path == "/v1/coordd/troubles" and response.status == full.status:
        return all(response.json[rows] == full.json[rows] for rows in ("Nodes", "Services"))
    return response.status == full.status and matrix.same(response, full)


@pytest.mark.parametrize("route", sorted(ROUTES.keys() - route_cases.WITHOUT_CASE.keys()))
async def test_least_privilege(route: str) -> None:
    endpoint = ROUTES[route]
    cases = [(case, needed(route, case)) for case in route_cases.cases(endpoint)]
    policies = {rules(levels, by_name=by_name) for _, levels in cases for by_name in (False, True)}
    policies |= {rules(fewer) for _, levels in cases for _, fewer in one_less(levels)}
    policies |= {policy for _, levels in cases for policy in one_name_less(endpoint, levels)}
    unused = {resource for _, levels in cases for resource in levels}
    errors = []
    async with Reused(lambda: served(sorted(policies)), ConsulApi.state) as agents:
        for case, levels in cases:
            full, has_effect = await send(agents, endpoint, case, "root")
            if full.status != STATUSES.get(endpoint.path, 200):
                errors.append(f"{case} fails even for a management token: {shown(full)}")
                continue
            for policy in {rules(levels), rules(levels, by_name=True)}:
                response, changed = await send(agents, endpoint, case, policy)
                is_whole = policy == rules(levels) or endpoint.path not in NEED_ALL_NAMES
                if not (is_same if is_whole else is_filtered)(endpoint, response, full) or changed != has_effect:
                    errors.append(f"{case}: {policy} gets {shown(response)}, and management {shown(full)}")
            for resource, fewer in one_less(levels):
                response, changed = await send(agents, endpoint, case, rules(fewer))
                if is_denial(case, response):
                    is_right = not changed
                elif levels[resource] == "write":
                    is_right = False
                else:
                    is_right = changed == has_effect and is_filtered(endpoint, response, full)
                if not is_right:
                    errors.append(f"{case}: {rules(fewer)} gets {shown(response)}, and management {shown(full)}")
                if not is_same(endpoint, response, full):
                    unused.discard(resource)
            for policy in one_name_less(endpoint, levels):
                response, _ = await send(agents, endpoint, case, policy)
                if not (is_denial(case, response) or is_filtered(endpoint, response, full)):
                    errors.append(f"{case}: {policy} gets {shown(response)}, and management {shown(full)}")
    assert not errors, "\n".join(errors)
    assert not unused, "no case needs the permission for these resources"


async def test_troubles_are_marked_as_filtered_after_a_readable_change() -> None:
    policy = rules({"service": "read"})
    async with served([policy]) as api:
        for name in ("a", "b"):
            await api.cluster.apply(
                Register("n1", "", services=(ServiceDefinition(name, name),), skip_node_update=True)
            )
            assert FILTERED in (await api.get("/v1/coordd/troubles", **{"X-Consul-Token": policy})).headers


def test_route_cases_name_only_existing_routes() -> None:
    assert route_cases.named_routes() <= ROUTES.keys()
