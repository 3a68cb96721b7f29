"""Row types for access control. `state/schema.py` declares the tables and the rules for changing
them."""

from typing import NamedTuple


class PolicyRow(NamedTuple):
    name: str
    description: str
    rules: str
    create_index: int
    modify_index: int


class TokenRow(NamedTuple):
    accessor: str
    secret_sha256: str
    description: str
    policies: str
    management: int
    create_index: int
    modify_index: int


class AclSettingsRow(NamedTuple):
    """The settings of access control, after the first `AclConfigure` or a second bootstrap."""

    name: str
    default_policy: str
    """ "deny" or "allow"."""
    started: int
    """Index of the command that made the first management token, or 0."""


class PolicyDetailsRow(NamedTuple):
    """Policy fields added in feature level 2. There is no row if a level 1 command wrote the policy
    last."""

    name: str
    id: str
    text: str
    datacenters: str
    here: int


class TokenDetailsRow(NamedTuple):
    """The fields of a token that feature level 2 added (`acl_query.TokenDetails` explains them)."""

    accessor: str
    services: str = "[]"
    nodes: str = "[]"
    templates: str = "[]"
    roles: str = "[]"
    local: int = 0
    expires: int = 0
    created: int = 0
    method: str = ""
    sealed: str = ""
    key: str = ""


class LoginClaimsRow(NamedTuple):
    accessor: str
    claims: str
    """JSON of `messages.acl.LoginClaims`."""


class FormerSecretRow(NamedTuple):
    """A secret that an etcd user had before a password change (`former_secrets.py`)."""

    secret_sha256: str
    accessor: str
    replaced: int
    """Index of the password change."""


class PasswordSaltRow(NamedTuple):
    """The salt of the passwords of etcd's users. There is at most one row, since feature level 7."""

    name: str
    salt: str
    """Id of the cluster that created the first passwords. After a restore it may differ from this
    cluster's id."""


class RoleRow(NamedTuple):
    id: str
    name: str
    description: str
    policies: str
    services: str
    nodes: str
    templates: str
    create_index: int
    modify_index: int


class AuthMethodRow(NamedTuple):
    name: str
    kind: str
    description: str
    display_name: str
    max_ttl_ms: int
    locality: str
    config: str
    create_index: int
    modify_index: int


class BindingRuleRow(NamedTuple):
    id: str
    method: str
    bind_type: str
    bind_name: str
    selector: str
    description: str
    create_index: int
    modify_index: int
