"""Valid and invalid paths, methods, parameters, headers and bodies, for all endpoints."""

import random

from tests.compat.differential.steps import Step

__all__ = ["steps"]


def _words(text: str) -> list[str]:
    return text.split()


READS = _words("""
agent/members agent/services agent/checks agent/service/x agent/health/service/name/x agent/metrics
agent/health/service/id/x catalog/datacenters catalog/nodes catalog/services catalog/service/x catalog/node/x
catalog/node/{node} catalog/node-services/x catalog/connect/x catalog/gateway-services/x health/node/x health/node/{node}
health/checks/x health/service/x health/connect/x health/state/any health/state/passing health/state/x kv/x kv/
kv/x?keys kv/x?recurse session/list session/node/x session/info/x coordinate/datacenters coordinate/nodes
coordinate/node/x event/list query query/x query/x/execute query/x/explain status/leader status/peers
operator/raft/configuration operator/autopilot/configuration operator/autopilot/health acl/replication acl/tokens
acl/token/self acl/token/x acl/policies acl/policy/x acl/policy/name/x acl/roles acl/role/x acl/role/name/x
acl/auth-methods acl/auth-method/x acl/binding-rules acl/binding-rule/x
""")
WRITES = _words("""
agent/service/register agent/service/deregister/x agent/service/maintenance/x agent/check/register agent/maintenance
agent/check/deregister/x agent/check/pass/x agent/check/warn/x agent/check/fail/x agent/check/update/x
agent/token/default agent/token/x catalog/register catalog/deregister txn session/create session/destroy/x
session/renew/x coordinate/update event/fire/x operator/raft/peer acl/bootstrap acl/login acl/logout acl/token
acl/policy acl/role acl/auth-method acl/binding-rule acl/token/x/clone
""")
NOT_TO_BE_USED = _words("agent/leave agent/join/x agent/force-leave/x agent/reload snapshot")
"""These paths get only methods that they don't support."""
UNKNOWN = _words("""
x kv KV/x Agent/self agent agent/ agent/x agent/self/ agent/self/x catalog catalog/service catalog/services/ catalog/nodes/x
health health/service health/service/ session session/info session/info/ status status/leader/ query/ event/fire event/fire/
txn/ operator acl acl/x kv//x kv/./x kv/x/../y ../v1/kv/x ./agent/self agent//self %6Bv/x kv/% kv/%zz kv/%2e%2e/x
agent/self%20 catalog/node/%00 kv/a%0Ab kv/%C3%BC kv/%FF kv/x;y kv/x%3Fraw catalog/service/a%2Fb
""")
METHODS = _words("GET PUT POST DELETE HEAD OPTIONS PATCH TRACE")
PARAMETERS = _words("""
index=0 index=x index=-1 index= index=1&wait=1ms index=99999999999999999999 index=1.5 index=+1 index=0&index=x index=x&index=0
wait=1 wait=1s wait=x wait= wait=-1s wait=1h wait=1d wait=0.5s wait=1s&wait=x stale stale=false stale&stale consistent
consistent=x consistent&stale cached&consistent leader cached max_stale=1s max_stale=x max_stale= dc=dc1 dc=DC1 dc=x dc= dc
dc=&dc=x ns=x ns= pretty pretty=false token= token=x x=y = && % a=%zz a;b filter= filter=x filter=x+==+1 near=x near=_agent
tag=x tag= node-meta=x node-meta=a:b passing passing=x passing=false enable=true flags=x cas=x raw separator=/ format=text
wan=1 name=x
""")
HEADERS = (
    *(("X-Consul-Token", "x"), ("X-Consul-Token", ""), ("Authorization", "Bearer x"), ("Authorization", "Basic eDp5")),
    *(("Cache-Control", value) for value in ("max-age=1", "max-age=x", "no-cache", "x", "must-revalidate")),
    *(("Content-Type", "text/plain"), ("Accept", "text/plain"), ("Accept", "x"), ("X-Consul-Namespace", "x")),
    *(("Expect", "100-continue"), ("Range", "bytes=0-1"), ("If-None-Match", "*")),
)
BODIES = (None, b"", b"null", b"{}", b"[]", b"{", b"x", b'"x"', b"1", b'{"x": 1}', b"[1]", b"\xff", b"{} {}", b"[{}]")


def steps(rng: random.Random, count: int) -> list[Step]:
    return [_step(rng) for _ in range(count)]


def _step(rng: random.Random) -> Step:
    """Return a request with one oddity besides its method, since a response reports only the first error."""
    kind = rng.choice((READS, READS, READS, WRITES, WRITES, NOT_TO_BE_USED, UNKNOWN))
    path, method = rng.choice(kind), "PUT" if kind is WRITES else "GET"
    if kind is NOT_TO_BE_USED:
        method = rng.choice(("POST", "DELETE", "HEAD", "OPTIONS"))
    elif rng.random() < 0.3:
        method = rng.choice(METHODS)
    usual = b"{}" if method == "PUT" else None
    match rng.randrange(4):
        case 0 | 1:
            return Step(method, f"{path}{'&' if '?' in path else '?'}{rng.choice(PARAMETERS)}", usual)
        case 2:
            return Step(method, path, usual, headers=(rng.choice(HEADERS),))
        case _:
            return Step(method, path, None if method == "HEAD" else rng.choice(BODIES))
