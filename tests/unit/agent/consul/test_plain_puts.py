"""A PUT of a key without parameters skips routing, and has the same effects as a routed one."""

import random
from collections import Counter

import pytest

from coordd.errors import BusyError, NoLeaderError
from coordd.messages.acl import AclStart
from coordd.messages.command import AclPutPolicy, AclPutToken
from coordd_agent.consul.keys.kv import MAX_VALUE_BYTES
from coordd_agent.httpserver.rate_limit import RateLimiter
from coordd_agent.metrics.api_requests import CONSUL_REQUESTS
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cluster import secret_hash

SEGMENTS = ("app", "app", "b", "a.b", "x-1_:@=", "", ".", "..", ".a", "%41", "%zz", "%00", "ü", "a+b")
HEADERS = (
    {},
    {},
    {"X-Consul-Token": "root"},
    {"X-Consul-Token": "unknown"},
    {"Authorization": "Bearer root", "Accept-Encoding": "gzip"},
    {"X-Consul-Token": "root", "X-Consul-Namespace": "other"},
    {"X-Consul-Token": "root", "X-Consul-Partition": "other"},
    {"X-Consul-Token": "root", "Origin": "https://other.example"},
)


def spy_on_posts(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> list[tuple[bytes, str]]:
    """Return a list that receives the command and token of each write. Its quota rejects the value `busy`."""
    posts, post = [], consul.requests.post

    def record(body, token, budget_s, then):
        posts.append((bytes(body.command), token))
        if b"busy" in posts[-1][0]:
            raise BusyError("too many requests at once")
        post(body, token, budget_s, then)

    monkeypatch.setattr(consul.requests, "post", record)
    return posts


@pytest.mark.slow
async def test_plain_and_routed_puts_agree(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    await consul.cluster.apply(AclStart("root", secret_hash("root")))
    await consul.cluster.apply(AclPutPolicy("p", '{"key_prefix": {"app": "write"}}'))
    await consul.cluster.apply(AclPutToken("id", secret_hash("default"), ("p",)))
    consul.agent.acl_enabled = True
    application, rng, statuses = consul.application, random.Random(1), set()
    application._default_token = lambda: "default"
    posts, endpoint = spy_on_posts(consul, monkeypatch), application._kv_put
    stats = CONSUL_REQUESTS["PUT /v1/kv/{key*}"]
    answer, counted = application.answer, Counter[bool]()

    def answer_and_count(incoming):
        reply = answer(incoming)
        counted[incoming.stats is stats] += 1
        return reply

    monkeypatch.setattr(application, "answer", answer_and_count)
    for _ in range(300):
        path = "/".join(rng.choices(SEGMENTS[: rng.choice((5, len(SEGMENTS)))], k=rng.randint(1, 3)))
        target = f"/v1/kv/{path}" + rng.choice(("", "", "", "?flags=1", "?pretty"))
        body = rng.choice((b"", b"v", b"v", b"v", b"busy", bytes(MAX_VALUE_BYTES + 1)))
        headers, error = rng.choice(HEADERS), NoLeaderError("gone") if rng.random() < 0.1 else None
        effects = []
        for application._kv_put in (endpoint, None):
            posts.clear()
            counted.clear()
            consul.cluster.proxy.error = error
            response = await consul.ask("PUT", target, body, headers)
            effects.append((response, posts.copy(), counted.copy()))
            statuses.add(response.status)
        assert effects[0] == effects[1], (target, headers)
    assert statuses >= {200, 400, 403, 413, 500}


async def test_plain_put_is_not_routed(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consul.application, "_routes", None)
    assert (await consul.put("/v1/kv/app/a.json", b"1")).text == "true"


async def test_plain_put_is_rate_limited(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    consul.application._rates = RateLimiter(1, lambda token: False)
    monkeypatch.setattr(RateLimiter, "allow", lambda *_, **__: False)
    assert (await consul.put("/v1/kv/a", b"1")).status == 429


async def test_pretty_applies_only_to_its_own_write(consul: ConsulApi) -> None:
    texts = [(await consul.put(f"/v1/kv/a{query}", b"1")).text for query in ("?pretty", "?flags=1", "", "?pretty")]
    assert texts == ["true\n", "true", "true", "true\n"]
