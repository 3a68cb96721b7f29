"""The tables of an access file. Fields are named as in Consul's API, and equal objects compare equal."""

import json
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Annotated, Any, NamedTuple, TypeAlias

import msgspec
from msgspec.structs import force_setattr

from coordd.access.builtin import BUILTIN
from coordd.access.logins import KIND
from coordd.messages.acl import BindType
from coordd.messages.durations import format_duration, parse_duration

POLICY, ROLE, TOKEN, METHOD = "policy", "role", "token", "auth_method"
MILLISECOND, SECOND = 10**6, 10**9
_BUILTIN_NAMES = frozenset(policy.name for policy in BUILTIN)


class Key(NamedTuple):
    kind: str
    name: str

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"


class Table(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, order=True):
    def __post_init__(self) -> None:
        """Sort each list and drop its duplicates, because neither has a meaning."""
        for field in self.__struct_fields__:
            if isinstance(value := getattr(self, field), tuple) and len(value) > 1:
                force_setattr(self, field, tuple(sorted(set(value))))


class Policy(Table, frozen=True):
    rules: str
    description: str = ""
    datacenters: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.rules == "{}":  # the state does not distinguish the two forms of an empty policy
            force_setattr(self, "rules", "")


class ServiceIdentity(Table, frozen=True):
    service_name: str
    datacenters: tuple[str, ...] = ()


class NodeIdentity(Table, frozen=True):
    node_name: str
    datacenter: str = ""


class TemplateVariables(Table, frozen=True):
    name: str = ""


NO_VARIABLES = TemplateVariables()


class TemplatedPolicy(Table, frozen=True):
    template_name: str
    template_variables: TemplateVariables = NO_VARIABLES
    datacenters: tuple[str, ...] = ()


class Holder(Table, frozen=True):
    """The fields that roles and tokens share."""

    policies: tuple[str, ...] = ()
    service_identities: tuple[ServiceIdentity, ...] = ()
    node_identities: tuple[NodeIdentity, ...] = ()
    templated_policies: tuple[TemplatedPolicy, ...] = ()


class Role(Holder, frozen=True):
    description: str = ""


class Token(Holder, frozen=True):
    roles: tuple[str, ...] = ()
    expires: Annotated[datetime, msgspec.Meta(tz=True)] | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.expires is not None:
            if not 0 < self.expires_ns < 1 << 63:
                raise ValueError("expires must be between the years 1970 and 2262")
            force_setattr(self, "expires", date_of(self.expires_ns))

    @property
    def expires_ns(self) -> int:
        """Return the expiry in Unix nanoseconds, rounded down to a second, or 0 for never."""
        return int(self.expires.timestamp()) * SECOND if self.expires else 0


def date_of(nanoseconds: int) -> datetime | None:
    return datetime.fromtimestamp(nanoseconds // SECOND, UTC) if nanoseconds else None


class BindingRule(Table, frozen=True):
    bind_type: BindType
    bind_name: str
    selector: str = ""
    description: str = ""


class Method(Table, frozen=True):
    config: dict[str, Any]
    type: str = KIND
    description: str = ""
    display_name: str = ""
    max_token_ttl: str = "0s"  # noqa: S105  a duration
    token_locality: str = ""
    binding_rules: tuple[BindingRule, ...] = ()

    def __post_init__(self) -> None:
        super().__post_init__()
        force_setattr(self, "max_token_ttl", format_duration(self.max_ttl_ms * MILLISECOND))
        # TOML has no null.
        force_setattr(self, "config", {name: value for name, value in self.config.items() if value is not None})

    @property
    def max_ttl_ms(self) -> int:
        return parse_duration(self.max_token_ttl) // MILLISECOND

    @property
    def config_json(self) -> str:
        """Raises: TypeError for a date, and ValueError for a number that JSON lacks."""
        return json.dumps(self.config, ensure_ascii=False, sort_keys=True, allow_nan=False)


Declaration: TypeAlias = Policy | Role | Token | Method
Objects: TypeAlias = Mapping[Key, Declaration]

KINDS: Mapping[str, type[Declaration]] = {POLICY: Policy, ROLE: Role, TOKEN: Token, METHOD: Method}
"""The tables by name. An object links only to earlier kinds."""


def links_of(declaration: Declaration | None) -> list[Key]:
    """Return the policies and roles that an object names, except built-in policies and names with variables."""
    if isinstance(declaration, Method):
        bound = (Key(rule.bind_type, rule.bind_name) for rule in declaration.binding_rules)
        return [key for key in bound if key.kind in KINDS and "${" not in key.name]
    if not isinstance(declaration, Holder):
        return []
    roles = declaration.roles if isinstance(declaration, Token) else ()
    policies = (name for name in declaration.policies if name not in _BUILTIN_NAMES)
    return [*(Key(POLICY, name) for name in policies), *(Key(ROLE, name) for name in roles)]
