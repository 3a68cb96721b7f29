"""The built-in policies and ids that Consul tools expect, the rules of identities, and templated
policies."""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from coordd.access.rules import RESOURCES, WHOLES
from coordd.messages.acl import Grants
from coordd.messages.results import PolicyInfo

ANONYMOUS = "anonymous"
"""Accessor of the token that counts for requests without a secret, and its secret in Consul's API."""
ANONYMOUS_ID = "00000000-0000-0000-0000-000000000002"
"""Accessor of the same token in Consul's API."""
GLOBAL_READ_ONLY = "builtin/global-read-only"
GLOBAL_MANAGEMENT = "global-management"
AGENT = "builtin/agent"
"""The policy for an agent: what it needs for its host's node and services. It is also the `method`
of tokens that were created for agents."""

GROUP = "builtin/group"
"""Accessor of the secret shared by a root cluster and its Raft groups. It only permits moving
keys."""

JOIN, JOIN_ONCE = "builtin/join", "builtin/join-once"
"""The `method` of tokens that can only be used to create the token of a new agent. Those of the
second kind can do so once."""
SCOPED_JOIN, SCOPED_JOIN_ONCE = "builtin/scoped-join", "builtin/scoped-join-once"
"""The same for join tokens whose agents get the token's policies in place of `AGENT`. Deleting a policy
removes it from all tokens, so only this mark tells such a token from one that never had policies."""
JOIN_METHODS = (JOIN, JOIN_ONCE, SCOPED_JOIN, SCOPED_JOIN_ONCE)

ETCD_USER = "builtin/etcd-user"
"""The method of the token of an etcd user, whose name is the token's description."""
NAMED = "builtin/named"
"""The `method` of named tokens, whose description is their name."""
PRUNED = "builtin/pruned"
"""The `method` of the remnant of a named token that `acl sync --prune` has removed. A remnant counts as
expired, and nobody knows its secret. It keeps the accessor, so that a sync can restore the token."""

_TOKEN_NAME = re.compile(r"(?![0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$)[a-z0-9][a-z0-9_-]{0,62}")
TOKEN_NAME_RULE = (
    "up to 63 lowercase letters, digits, '-' and '_', beginning with a letter or digit,"  # noqa: S105
    " and neither 'anonymous' nor a UUID"
)


def is_token_name(name: str) -> bool:
    """Return whether a token may have this name. No name can be mistaken for an accessor."""
    return name != ANONYMOUS and _TOKEN_NAME.fullmatch(name) is not None


class BuiltinPolicy(NamedTuple):
    id: str
    name: str
    description: str
    rules: str
    """The rules as JSON text. Those of the management policy are only shown to people: a management
    token may also do what no rule mentions."""


def _all(level: str) -> str:
    return json.dumps({resource + "_prefix": {"": level} for resource in RESOURCES} | dict.fromkeys(WHOLES, level))


DENY_EVERYTHING = _all("deny")
"""The only rules of a token whose policies exceed a total limit (`state/access/token_size.py`)."""

BUILTIN = (
    BuiltinPolicy(
        "00000000-0000-0000-0000-000000000001",
        GLOBAL_MANAGEMENT,
        "Builtin Policy that grants unlimited access",
        _all("write"),
    ),
    BuiltinPolicy(
        "00000000-0000-0000-0000-000000000002",
        GLOBAL_READ_ONLY,
        "Builtin Policy that grants unlimited read-only access to all components",
        _all("read"),
    ),
    BuiltinPolicy(
        "00000000-0000-0000-0000-000000000003",
        AGENT,
        "What an agent does for its host, beside an identity for its node",
        json.dumps({"node_prefix": {"": "read"}, "service_prefix": {"": "write"}}),
    ),
)


def builtin(name_or_id: str) -> BuiltinPolicy | None:
    return next((policy for policy in BUILTIN if name_or_id in (policy.id, policy.name)), None)


def as_stored(policy: BuiltinPolicy) -> PolicyInfo:
    text = as_hcl(json.loads(policy.rules))
    return PolicyInfo(policy.name, policy.description, policy.rules, 1, 1, policy.id, text)


# --- templated policies and identities ----------------------------------------------------------------------------------

_SEE_NODES = {"node_prefix": {"": "read"}}
_SEE_SERVICES = {"service_prefix": {"": "read"}}
_NOMAD = {"agent_prefix": {"": "read"}, **_SEE_NODES, "service_prefix": {"": "write"}}
_NAME = "${name}"


class Template(NamedTuple):
    description: str
    rules: Mapping[str, Any]
    """The rules in the form of `rules.py`, with `${name}` in place of the name."""

    @property
    def named(self) -> bool:
        return _NAME in json.dumps(self.rules)

    def filled(self, name: str) -> dict[str, Any]:
        return {
            part: {written.replace(_NAME, name): level for written, level in value.items()}
            if isinstance(value, dict)
            else value
            for part, value in self.rules.items()
        }


TEMPLATES: Mapping[str, Template] = {
    "builtin/service": Template(
        "Gives the token or role permissions to register a service and discover services in the Consul catalog.",
        {"service": {_NAME: "write", f"{_NAME}-sidecar-proxy": "write"}, **_SEE_SERVICES, **_SEE_NODES},
    ),
    "builtin/node": Template(
        "Gives the token or role permissions for a register an agent/node into the catalog.",
        {"node": {_NAME: "write"}, **_SEE_SERVICES},
    ),
    "builtin/dns": Template(
        "Gives the token or role permissions for the Consul DNS to query services in the network.",
        {**_SEE_NODES, **_SEE_SERVICES, "query_prefix": {"": "read"}},
    ),
    "builtin/nomad-server": Template(
        "Gives the token or role permissions required for integration with a nomad server.", {"acl": "write", **_NOMAD}
    ),
    "builtin/nomad-client": Template(
        "Gives the token or role permissions required for integration with a nomad client.", _NOMAD
    ),
    "builtin/api-gateway": Template(
        "Gives the token or role permissions for a Consul api gateway.",
        {"mesh": "read", **_SEE_NODES, **_SEE_SERVICES, "service": {_NAME: "write"}},
    ),
}


def as_hcl(rules: Mapping[str, Any]) -> str:
    """Return rules in Consul's notation, to show them to people."""
    lines = []
    for part, value in rules.items():
        if isinstance(value, dict):
            lines += [f'{part} "{name}" {{\n  policy = "{level}"\n}}' for name, level in value.items()]
        else:
            lines.append(f'{part} = "{value}"')
    return "\n".join(lines)


def identity_rules(grants: Grants) -> Iterator[tuple[str, str]]:
    """Yield a name and the rules for each identity that is valid in this datacenter."""
    see_all = {"service_prefix": {"": "read"}}
    for service in grants.services:
        if service.here:
            own = {service.service: "write", f"{service.service}-sidecar-proxy": "write"}
            rules = json.dumps({"service": own, "node_prefix": {"": "read"}, **see_all})
            yield f"identity of service {service.service}", rules
    for node in grants.nodes:
        if node.here:
            yield f"identity of node {node.node}", json.dumps({"node": {node.node: "write"}, **see_all})
    for templated in grants.templates:
        if templated.here and (template := TEMPLATES.get(templated.template)) is not None:
            yield (
                f"templated policy {templated.template} {templated.name}".rstrip(),
                json.dumps(template.filled(templated.name)),
            )
