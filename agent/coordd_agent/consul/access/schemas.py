"""Tokens, policies and roles as JSON documents: those that clients send, and those that they get.

The last five fields of a token or role are ignored in requests: programs send them back when they
change something.
"""

from datetime import UTC, datetime
from typing import Any, TypedDict

import msgspec
from msgspec import UNSET, UnsetType

from coordd.types import Index
from coordd_agent.consul.schemas import Document, always
from coordd_agent.services.consul_json import Duration


class AclPolicy(Document):
    id: str = always(str, "ID")
    name: str = always(str)
    description: str = always(str)
    rules: str = always(str)
    datacenters: tuple[str, ...] = ()
    hash: str = always(str)
    create_index: Index = always(int)
    modify_index: Index = always(int)
    namespace: str = ""
    partition: str = ""


class AclPolicyInList(Document):
    datacenters: tuple[str, ...] | None = always(lambda: None)
    id: str = always(str, "ID")
    name: str = always(str)
    description: str = always(str)
    hash: str = always(str)
    create_index: Index = always(int)
    modify_index: Index = always(int)


class PolicyRules(Document):
    rules: str = always(str)


class PolicyValidation(Document):
    ignored: tuple[str, ...] = always(tuple)
    """The unknown rule types, which have no effect."""


class AclLink(Document):
    """A link to a policy or a role, by id or by name."""

    id: str = always(str, "ID")
    name: str = always(str)


class AclServiceIdentity(Document):
    service_name: str = always(str)
    datacenters: tuple[str, ...] = ()


class AclNodeIdentity(Document):
    node_name: str = always(str)
    datacenter: str = always(str)


class AclTemplateVariables(Document):
    name: str = msgspec.field(name="name", default="")


class AclTemplatedPolicy(Document):
    template_name: str = always(str)
    template_id: str = msgspec.field(name="TemplateID", default="")
    template_variables: AclTemplateVariables | None = None
    datacenters: tuple[str, ...] = ()


class AclRole(Document):
    id: str = always(str, "ID")
    name: str = always(str)
    description: str = always(str)
    policies: tuple[AclLink, ...] = ()
    service_identities: tuple[AclServiceIdentity, ...] = ()
    templated_policies: tuple[AclTemplatedPolicy, ...] = ()
    node_identities: tuple[AclNodeIdentity, ...] = ()
    hash: str = always(str)
    create_index: Index = always(int)
    modify_index: Index = always(int)
    namespace: str = ""
    partition: str = ""


class AclToken(Document):
    accessor_id: str = always(str, "AccessorID")
    secret_id: str = always(str, "SecretID")
    description: str = always(str)
    policies: tuple[AclLink, ...] = ()
    service_identities: tuple[AclServiceIdentity, ...] = ()
    templated_policies: tuple[AclTemplatedPolicy, ...] = ()
    node_identities: tuple[AclNodeIdentity, ...] = ()
    roles: tuple[AclLink, ...] = ()
    local: bool = always(bool)
    auth_method: str = ""
    expiration_time: str = ""
    create_time: str = always(str)
    hash: str = always(str)
    create_index: Index = always(int)
    modify_index: Index = always(int)
    namespace: str = ""
    partition: str = ""


class GivenToken(AclToken):
    """A token as a client sends it."""

    name: str = ""
    """Sent by clients for versions after Consul 1.21, and not stored."""
    expiration_ttl: Duration = msgspec.field(name="ExpirationTTL", default=0)
    expiration_time: datetime | None = None  # type: ignore[assignment]  # a string in responses, for nanoseconds

    def __post_init__(self) -> None:
        if self.expiration_time == datetime.min.replace(tzinfo=UTC):  # Go's zero time means that there is none
            self.expiration_time = None


class AclBootstrapToken(AclToken):
    id: str = always(str, "ID")
    """The secret again, where programs written for Consul's first ACLs look for it."""


class AclExpandedToken(AclToken):
    """A token, with further fields if the request has `?expanded`."""

    expanded_policies: list[AclPolicy] | UnsetType = UNSET
    expanded_roles: list[AclRole] | UnsetType = UNSET
    namespace_default_policies: UnsetType | None = UNSET
    namespace_default_roles: UnsetType | None = UNSET
    default_policy: str = msgspec.field(name="AgentACLDefaultPolicy", default="")
    down_policy: str = msgspec.field(name="AgentACLDownPolicy", default="")
    resolved_by_agent: str = ""


class AclTemplate(Document):
    template_name: str
    schema: str
    template: str
    description: str


class AclAuthMethod(Document):
    """Lists omit `Config`."""

    name: str
    type: str
    display_name: str = ""
    description: str = ""
    max_token_ttl: str = msgspec.field(name="MaxTokenTTL", default="")
    token_locality: str = ""
    config: dict[str, Any] | UnsetType = UNSET
    create_index: Index = always(int)
    modify_index: Index = always(int)


class AclBindingRule(Document):
    id: str = msgspec.field(name="ID")
    description: str
    auth_method: str
    selector: str
    bind_type: str
    bind_name: str
    create_index: Index
    modify_index: Index


class AclAuthorization(Document):
    resource: str
    segment: str = ""
    access: str = always(str)
    allow: bool = always(bool)


class AclReplication(TypedDict):
    Enabled: bool
    Running: bool
    SourceDatacenter: str
    ReplicationType: str
    ReplicatedIndex: Index
    ReplicatedRoleIndex: Index
    ReplicatedTokenIndex: Index
    LastSuccess: str
    LastError: str
