"""Each limit of access control: input at the limit is accepted, and larger input gets one line."""

import inspect
import json
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import msgspec
import pytest

from coordd import limits
from coordd.access.authorizer import Authorizer
from coordd.access.consul_rules import rules_of
from coordd.access.jwks import fetch_keys, parse_keys
from coordd.access.key_sources import JWKS_URL, FetchError, KeySource
from coordd.access.logins import check_config, check_length
from coordd.access.policy_text import fitted
from coordd.access.rules import parse_rules
from coordd.errors import CoorddError, InvalidError
from coordd.limits.limit import Limit
from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages.acl import AclSetPolicy, AclSetToken, LoginClaims
from coordd.messages.codec import MAX_COMMAND_BYTES
from coordd.server.members.initial_acl import read_initial_acl
from coordd.server.settings import InitialAclSettings, InitialToken
from coordd.settings.hcl import read_hcl
from coordd.state.access.scopes import narrowed
from coordd_agent.etcd.errors import EtcdError
from coordd_agent.httpserver.request import Incoming
from tests.support.costs import DEEP, LARGE, memory_cap
from tests.support.identity_provider import identity_provider, response
from tests.support.policies import short_rules
from tests.support.state.harness import StateHarness, hashed
from tests.support.waiting import TIMEOUT_S
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.support.cluster import UnitCluster


def initial_acl(secret: str = "s", padding: int = 0) -> int:
    """Read the files of `[initial_acl]`, and return the size of their commands."""
    with TemporaryDirectory() as directory:
        management, token, rules = (Path(directory, name) for name in "mtr")
        for path, text in (
            (management, "the-management-token"),
            (token, secret),
            (rules, 'operator = "read"' + " " * padding),
        ):
            path.write_text(text)
        tokens = (InitialToken(name="t", token_file=token, rules_file=rules),)
        acl = read_initial_acl(InitialAclSettings(management_token_file=management, tokens=tokens))
    assert acl is not None
    return sum(len(c.encode(command)) for command in acl.commands())


def apply(*commands: c.Command) -> None:
    state = StateHarness(level=levels.SUPPORTED)
    for command in commands:
        assert len(c.encode(command)) <= MAX_COMMAND_BYTES
        if isinstance(result := state.run(command), c.Failure):
            raise InvalidError(result.text)


def padded(size: int) -> str:
    return '{"acl": "read"}'.ljust(size)


def write_policy(text: str) -> None:
    apply(fitted(AclSetPolicy("p", "p", rules_of(text), text)))


def packed_policy(size: int) -> None:
    apply(fitted(AclSetPolicy("p", "p", "{}", "#" * size)))


def token_with(make: Callable[[int], str], total: int, each: int) -> None:
    sizes = [each] * (total // each - 1) + [each + total % each]
    policies = [c.AclPutPolicy(f"p{number}", make(size)) for number, size in enumerate(sizes)]
    apply(*policies, c.AclPutToken("t", hashed("t"), tuple(policy.name for policy in policies)))


def login_with_claims(size: int) -> None:
    padding = "a" * (size - len(msgspec.json.encode(LoginClaims({"user": ""}, {}))))
    apply(AclSetToken("t", hashed("t"), claims=LoginClaims({"user": padding}, {})))


def read_tree(rules: int) -> None:
    token = Authorizer([parse_rules(short_rules(rules - 1)), parse_rules(short_rules(1, "other"))])
    narrowed((c.Step(look=c.Look("key", "", prefix=True)),), token)


def fetch(size: int) -> None:
    body, header = b'{"keys": []}', len(response(200, bytes(size))) - size
    with identity_provider() as provider:
        provider.routes["/keys"] = response(200, body.ljust(size - header))
        fetch_keys(KeySource(JWKS_URL, f"{provider.url}/keys", ""), TIMEOUT_S)


def config(**settings: object) -> str:
    return json.dumps({"JWTValidationPubKeys": ["key"]} | settings)


def put_body(size: int, cluster: UnitCluster) -> None:
    application = ConsulApi(cluster).application
    for path in (b"/v1/acl/policy", b"/v1/acl/policy/an-id"):
        if size > application.body_limit(incoming := Incoming("PUT", path, b"")):
            raise InvalidError(application.refuse_body(incoming, size).body.decode().strip())


async def add_user(size: int, cluster: UnitCluster) -> None:
    await EtcdApi(cluster).call("UserAdd", name=f"u{size}", password="p" * size)


class Case(NamedTuple):
    limit: Limit
    excess: str
    run: Callable[..., object]
    """Gives the product an input of the size or depth that is its first argument."""
    error: str = ""
    """Part of the message, if the limit's own is not used."""


CASES = (
    Case(limits.POLICY, LARGE, lambda size: write_policy(padded(size))),
    Case(limits.POLICY, LARGE, lambda size: write_policy("#" + "ä" * (size // 2 - 1) + " " * (1 + size % 2))),
    Case(limits.POLICY, LARGE, lambda size: apply(c.AclPutPolicy("p", padded(size)))),
    Case(limits.POLICY, LARGE, packed_policy, "exceeds 1.5 MiB"),
    Case(limits.POLICY_RULES, LARGE, lambda size: write_policy(short_rules(size))),
    Case(limits.POLICY_SYMBOLS, LARGE, lambda size: rules_of("a{}" * (size // 3) + "," * (size % 3))),
    Case(limits.RULE_NAME, LARGE, lambda size: write_policy(f'key "{"a" * size}" {{ policy = "read" }}'), "than 512"),
    Case(limits.TOKEN_POLICIES, LARGE, lambda size: token_with(padded, size, 1 << 20)),
    Case(limits.TOKEN_RULES, LARGE, lambda size: token_with(short_rules, size, 8_192)),
    Case(limits.TRANSACTION_RULES, LARGE, read_tree),
    Case(limits.POLICY_BODY, LARGE, put_body, "max size: 3145728 bytes"),
    Case(limits.INITIAL_ACL, LARGE, lambda size: initial_acl(padding=size - initial_acl(padding=1000) + 1000)),
    Case(limits.INITIAL_SECRET, LARGE, lambda size: initial_acl(secret="s" * size)),
    Case(limits.AUTH_METHOD_CONFIG, LARGE, lambda size: check_config(config().ljust(size))),
    Case(limits.AUTH_METHOD_KEYS, LARGE, lambda size: check_config(config(JWTValidationPubKeys=["k"] * size)), "16"),
    Case(limits.LOGIN_JWT, LARGE, lambda size: check_length("a" * size)),
    Case(limits.LOGIN_CLAIMS, LARGE, login_with_claims),
    Case(limits.JWKS_RESPONSE, LARGE, fetch, "exceeds 256 KiB"),
    Case(limits.JWKS_KEYS, LARGE, lambda size: parse_keys({"keys": [{}] * size}), "the limit is 64"),
    Case(limits.ETCD_CREDENTIAL, LARGE, add_user),
    Case(limits.HCL_NUMBER, LARGE, lambda size: read_hcl("a = " + "1" * size)),
    Case(limits.HCL_NUMBER, LARGE, lambda size: read_hcl('{"a": ' + "1" * size + "}")),
    Case(limits.HCL_NUMBER, DEEP, lambda depth: read_hcl("a = " + "[" * (depth - 1) + "]" * (depth - 1))),
    Case(limits.HCL_NUMBER, DEEP, lambda depth: read_hcl("a {" * (depth - 1) + "}" * (depth - 1))),
    Case(limits.HCL_NUMBER, DEEP, lambda depth: read_hcl('{"a":' * depth + "1" + "}" * depth)),
)


@pytest.mark.slow
@pytest.mark.usefixtures("real_io")
@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case.limit.subject}-{case.excess}")
async def test_limit_is_exact(case: Case, cluster: UnitCluster) -> None:
    async def run(size: int) -> None:
        arguments = (size, cluster)[: len(inspect.signature(case.run).parameters)]
        if inspect.isawaitable(result := case.run(*arguments)):
            await result

    is_deep = case.excess == DEEP
    limit = case.limit.depth if is_deep else case.limit.size
    with memory_cap():
        await run(limit)
        for size in (limit + 1, 100_000) if is_deep else (limit + 1,):
            with pytest.raises((CoorddError, EtcdError, FetchError, ValueError)) as raised:
                await run(size)
            assert (case.error or (case.limit.too_deep if is_deep else case.limit.too_large)) in str(raised.value)
            assert "\n" not in str(raised.value)
