"""Find out what the tokens of the old Consul cluster may do."""

import json
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Literal

from coordd.access.authorizer import Authorizer
from coordd.access.builtin import ANONYMOUS, builtin, identity_rules
from coordd.access.consul_rules import rules_of
from coordd.access.rules import parse_rules
from coordd.errors import InvalidError
from coordd.messages.acl import Grants, NodeIdentity, ServiceIdentity, TemplatedPolicy
from coordd_cli.consul.source_state import HIDDEN, UNKNOWN_TOKEN, Document, OldState


class OldPermissions:
    def __init__(self, state: OldState) -> None:
        self._state = state
        self._policies = {policy["ID"]: policy for policy in state.policies}
        self._roles = {role["ID"]: role for role in state.roles}
        self._tokens = {token["SecretID"]: token for token in state.tokens}

    def grants(self, owner: Mapping[str, Any]) -> Grants:
        """Return policies and identities of a token or a role, in the form that they have here."""
        return Grants(
            tuple(self._names(owner.get("Policies"))),
            tuple(
                ServiceIdentity(entry["ServiceName"], tuple(entry.get("Datacenters") or ()), self.is_here(entry))
                for entry in owner.get("ServiceIdentities") or ()
            ),
            tuple(
                NodeIdentity(entry["NodeName"], entry["Datacenter"], entry["Datacenter"] == self._state.datacenter)
                for entry in owner.get("NodeIdentities") or ()
            ),
            tuple(
                TemplatedPolicy(
                    policy["TemplateName"],
                    _template_name(policy.get("TemplateVariables") or {}),
                    tuple(policy.get("Datacenters") or ()),
                    self.is_here(policy),
                )
                for policy in owner.get("TemplatedPolicies") or ()
            ),
        )

    def is_here(self, scoped: Mapping[str, Any]) -> bool:
        """Return whether a policy or an identity is valid in this datacenter."""
        return not scoped.get("Datacenters") or self._state.datacenter in scoped["Datacenters"]

    def _names(self, links: Iterable[Mapping[str, str]] | None) -> Iterator[str]:
        for link in links or ():
            if policy := builtin(link["ID"]):
                yield policy.name
            elif link["ID"] in self._policies:
                yield self._policies[link["ID"]]["Name"]

    def authorizer(self, token: Document) -> Authorizer:
        owners = [token, *(self._roles[link["ID"]] for link in token.get("Roles") or () if link["ID"] in self._roles)]
        grants = [self.grants(owner) for owner in owners]
        strings = [rules for grant in grants for _, rules in identity_rules(grant)]
        known = {policy["Name"]: policy for policy in self._state.policies if self.is_here(policy)}
        for name in {name for grant in grants for name in grant.policies}:
            if policy := builtin(name):
                strings.append(policy.rules)
            elif name in known:
                strings.append(_rules(known[name]))
        default: Literal["allow", "deny"] = "allow" if self._state.acl_default == "allow" else "deny"
        parsed = []
        for text in strings:
            with suppress(InvalidError):  # the servers refuse an identity with such a name, which the import reports
                parsed.append(parse_rules(text))
        return Authorizer(parsed, default=default)

    def may_write(self, secret: str, resource: Literal["node", "service"], name: str) -> bool | None:
        """Return whether the token with this secret may write a node or a service, or None if there
        is no such token. An empty secret means the anonymous token."""
        token = self._tokens.get(secret or ANONYMOUS)
        return self.authorizer(token).allows(resource, name, "write") if token is not None else None

    def sees_all(self, secret: str) -> bool:
        """Return whether the token with this secret can read the whole state. Consul shows secrets
        only to tokens that may write ACLs. The secret of any other token is not known here, so the
        answer is False."""
        token = self._tokens.get(secret)
        if token is None:
            return False
        authorizer = self.authorizer(token)
        return all(authorizer.allows_prefix(resource, "", "read") for resource in ("key", "node", "service", "query"))

    def manager(self, secret: str = "") -> Document | None:
        """Return a management token that never expires, preferably this one, or None."""
        first = [self._tokens[secret]] if secret in self._tokens else []
        lasting = (token for token in (*first, *self._state.tokens) if not token.get("ExpirationTime"))
        return next((token for token in lasting if self.authorizer(token).allows("acl", "", "write")), None)


def with_acl_of_servers(state: OldState, probe: Callable[[str], str]) -> OldState:
    """Return the state with the servers' ACL settings in place of a Consul client's own. A client
    that lacks `acl.default_policy` reports "allow", even if its servers deny. `probe` is
    `probe_servers` for a secret."""
    if not state.is_from_client:
        return state
    if not state.has_acl:
        return replace(state, has_hidden_acl=UNKNOWN_TOKEN in probe(str(uuid.uuid4())))
    if state.acl_default != "allow":
        return state
    allowing, denying = OldPermissions(state), OldPermissions(replace(state, acl_default="deny"))
    for token in sorted(state.tokens, key=lambda token: token["SecretID"] != ANONYMOUS):
        if token["SecretID"] == HIDDEN or token.get("Rules") or token.get("Type") == "management":
            continue  # its secret or its permissions are not known here
        if len({each.authorizer(token).allows("operator", "", "read") for each in (allowing, denying)}) > 1:
            error = probe(token["SecretID"])  # only the default policy decides for this token
            return replace(state, acl_default="deny" if "Permission denied" in error else "" if error else "allow")
    return replace(state, acl_default="")


def _template_name(variables: Document) -> str:
    """Return the name in a templated policy's variables. Consul's JSON has `name`, and its struct `Name`."""
    return str(variables.get("name") or variables.get("Name") or "")


def _rules(policy: Document) -> str:
    """Return the rules of a policy, or "{}" if they can't be read, which the import reports."""
    try:
        return rules_of(policy["Rules"])
    except InvalidError:
        return json.dumps({})
