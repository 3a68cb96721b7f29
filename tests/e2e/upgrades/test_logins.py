"""No login gains a permission by an upgrade: random claims, rules and policies, on this version and the last release."""

import json
import random
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tests.support.agents import AgentProcess, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.identity_provider import Signer
from tests.support.released import LAST_RELEASE, unpack
from tests.support.seeds import seeded_rng
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.needs("history")

METHODS, LOGINS = 40, 6
SIGNER = Signer("key")
NAMES = ("dev", "ops", "Guest", "team-", "team-dev", "team-ops")
"""Each is the name of a policy and of a role."""
PREFIXES = ("", "a/", "a/b/", "c/")
CLAIMS = (*["dev", "ops", "Guest"] * 2, "guest", "Dev", "", "a.b", "x_", 7, True, *[None] * 8, ["dev"], {"a": 1})
LIST_CLAIMS = (["dev"], ["dev", "ops"], ["ops"], "dev", [], None, None, [{}])
PROBES = [
    {"Resource": resource, "Segment": segment, "Access": access}
    for resource, segment in (*(("key", f"{prefix}x") for prefix in PREFIXES), ("service", "dev"), ("node", "dev"))
    for access in ("read", "write")
]
_opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Site:
    """A server and an agent of one version, with access control."""

    def __init__(self, stack: ExitStack, directory: Path, release: str) -> None:
        directory.mkdir()
        source = unpack(directory, release) if release else ""
        self.cluster = stack.enter_context(ServerCluster(directory / "cluster", 1))
        self.cluster.servers[0].environment = {"PYTHONPATH": source}
        self.cluster.bootstrap()
        self.agent = stack.enter_context(AgentProcess(self.cluster, "h1", source=source))
        self.agent.start()
        self._token_file = directory / "token"
        run_coordctl(self.cluster, "acl", "bootstrap", "--out", self._token_file)
        self.root = self._token_file.read_text().strip()

    def send(self, method: str, path: str, body: Any, token: str) -> Any:
        """Return the response, or None if the request is denied."""
        headers = {"X-Consul-Token": token} if token else {}
        request = urllib.request.Request(
            f"{self.agent.http}/v1/{path}", json.dumps(body).encode(), headers, method=method
        )
        try:
            with _opener.open(request, timeout=TIMEOUT_S) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            with error:
                if error.code == 403:
                    return None
                raise AssertionError(path, body, error.read()) from error

    def set_default(self, policy: str) -> None:
        run_coordctl(self.cluster, "--token-file", self._token_file, "acl", "default", policy)

    def permissions(self, case: Case) -> list[set[str] | None]:
        """Return what each login of the case may do, or None for a refused one."""
        created = []
        for kind, body in case.objects():
            reply = self.send("PUT", f"acl/{kind}", body, self.root)
            created += [] if kind == "binding-rule" else [f"acl/{kind}/{reply.get('ID', 'sso')}"]
        results = []
        for claims in case.logins:
            token = self.send("POST", "acl/login", {"AuthMethod": "sso", "BearerToken": SIGNER.token(**claims)}, "")
            rows = token and self.send("POST", "internal/acl/authorize", PROBES, token["SecretID"])
            results.append(token and {"{Resource} {Segment} {Access}".format(**row) for row in rows if row["Allow"]})
        for path in reversed(created):
            assert self.send("DELETE", path, None, self.root)
        return results


class Case(NamedTuple):
    policies: dict[str, dict[str, str]]
    """The level of each key prefix, by the policy's name."""
    rules: list[tuple[str, str, str]]
    logins: list[dict[str, Any]]

    def objects(self) -> Iterator[tuple[str, dict[str, Any]]]:
        for name, levels in self.policies.items():
            rules = "\n".join(f'key_prefix "{prefix}" {{ policy = "{level}" }}' for prefix, level in levels.items())
            yield "policy", {"Name": name, "Rules": rules}
        for name, policy in zip(NAMES, NAMES[1:] + NAMES[:1], strict=True):
            yield "role", {"Name": name, "Policies": [{"Name": policy}]}
        key = SIGNER.key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
        mappings = {"ClaimMappings": {name: name for name in "abc"}, "ListClaimMappings": {"g": "g"}}
        yield "auth-method", {"Name": "sso", "Type": "jwt", "Config": {"JWTValidationPubKeys": [key], **mappings}}
        for selector, bind_type, name in self.rules:
            yield "binding-rule", {"AuthMethod": "sso", "Selector": selector, "BindType": bind_type, "BindName": name}


def draw_selector(rng: random.Random, depth: int = 2) -> str:
    if depth and (kind := rng.random()) < 0.35:
        left, right = draw_selector(rng, depth - 1), draw_selector(rng, depth - 1)
        return f"not ({left})" if kind < 0.15 else f"({left}) {rng.choice(('and', 'or'))} ({right})"
    name, word, no = rng.choice("ab"), json.dumps(rng.choice(("", "", "dev"))), rng.choice(("", "not "))
    return rng.choice(
        (
            *[f"value.{name} == {word}"] * 3,
            f"value.{name} != {word}",
            f"{word} {no}in value.{name}",
            f"value.{name} {no}matches `{rng.choice(('^dev', '^$', '.*'))}`",
            f'"{name}" {no}in value',
            f"dev {no}in list.g",
            f"list.g is {no}empty",
        )
    )


def draw_case(rng: random.Random) -> Case:
    policies = {
        name: {
            prefix: rng.choice(("read", "write", "write", "deny")) for prefix in rng.sample(PREFIXES, rng.randint(1, 2))
        }
        for name in NAMES
    }
    rules = [("", "policy", "dev")] if rng.random() < 0.9 else []
    for _ in range(3):
        bind_type = rng.choice(("policy", "policy", "policy", "role", "role", "service", "node"))
        names = ("dev", "${value.a}") if bind_type in ("service", "node") else (*NAMES, "${value.a}", "team-${value.b}")
        rules.append((draw_selector(rng) if rng.random() < 0.8 else "", bind_type, rng.choice(names)))
    logins = [{name: rng.choice(CLAIMS) for name in "abc"} | {"g": rng.choice(LIST_CLAIMS)} for _ in range(LOGINS)]
    return Case(policies, rules, logins)


@pytest.mark.parametrize("default", ["deny", "allow"])
def test_login_gains_nothing_by_an_upgrade(tmp_path: Path, default: str) -> None:
    rng, accepted = seeded_rng(), 0
    with ExitStack() as stack:
        sites = [Site(stack, tmp_path / "old", LAST_RELEASE), Site(stack, tmp_path / "new", "")]
        for site in sites:
            site.set_default(default)
        for case in (draw_case(rng) for _ in range(METHODS)):
            for claims, before, now in zip(case.logins, *(site.permissions(case) for site in sites), strict=True):
                assert now is None or now == before, case._replace(logins=[claims])
                accepted += now is not None
    assert accepted > METHODS
