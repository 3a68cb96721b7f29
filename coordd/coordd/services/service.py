"""The fields of services, nodes and checks. Files, Consul's requests and replies, options of
`coordctl`, its JSON, the example file and the tables in docs/agents.md are made from them."""

from collections.abc import Mapping
from typing import Any, Literal, NamedTuple, TypeAlias

import msgspec

from coordd.messages.command import FieldValue, ServiceDefinition
from coordd.messages.validation import MAX_PORT, MAX_WEIGHT
from coordd.settings.config import HOST, TEXT, UNSET, Setting
from coordd.settings.formats import REMOTE

Document: TypeAlias = Literal["agent", "entry", "flat", "node", "check"]
"""The documents in which Consul's API shows these things: a service at its agent, as part of a node
or a health entry, and in one flat document with its node; a node; a check."""


class Field(NamedTuple):
    name: str
    """Name in commands, in our own files, and in the JSON of `coordctl`."""
    kind: Any
    """Type of the value."""
    setting: Setting
    """Meaning, default and limits of the value."""
    consul: str
    """Name in Consul's documents. `Weights.Passing` is the field `Passing` of an object `Weights`.
    With "", services and nodes do not have the field there."""
    is_later: bool = False
    """Whether the field is stored in `command.LaterFields`, as those since feature level 4 are."""
    option: str = ""
    """Option of `coordctl services register`, if its name differs from that of the field."""
    by_hand: bool = True
    """Whether our own files and `coordctl` have the field, and not only Consul's API."""
    of_host: bool = False
    """A service without any of these fields takes them from the agent's settings of the same names."""
    left_out: frozenset[Document] = frozenset()
    """Consul's documents that omit the field while it is empty."""
    null: frozenset[Document] = frozenset()
    """Consul's documents that show `null` while the field is empty."""


def value_fault(table: tuple[Field, ...], values: Mapping[str, Any], *, bounded: bool = True) -> str | None:
    """Return what is wrong with the first invalid value, or None. Fields that the table lacks
    belong to a later version and are ignored. With `bounded` false, only types are checked, and not
    limits and forms: what was registered before a field got its limits must stay readable."""
    for one in table:
        value = values.get(one.name, one.setting.default)
        if fault := type_fault(one.kind, value):
            return f"{one.name}: {fault}"
        if bounded and (reason := one.setting.find_fault(value)) is not None:
            return f"{one.name} = {value!r:.100}: must be {one.setting.allowed(one.kind)}{reason}"
    return None


def type_fault(kind: Any, value: Any) -> str | None:
    if type(value) is kind:
        return None
    try:
        msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        return str(error)
    return None


def _text(name: str, consul: str, help: str, **facts: Any) -> Field:
    return Field(name, str, Setting(help=help, default=""), consul, **facts)


SERVICE: tuple[Field, ...] = (
    Field(
        "name",
        str,
        Setting(help="the service's name; letters, digits and hyphens if DNS is to find it", default=UNSET, form=TEXT),
        "Name",
    ),
    _text("id", "ID", "tells instances on one host apart; the name if empty"),
    Field(
        "tags",
        tuple[str, ...],
        Setting(help="labels to select by, as in blue.web.service.coord", default=()),
        "Tags",
        option="tag",
    ),
    Field(
        "address", str, Setting(help="the instance's address if it is not the node's", default="", form=HOST), "Address"
    ),
    Field(
        "port",
        int,
        Setting(help="the port where it listens", default=0, unit="port", minimum=0, maximum=MAX_PORT),
        "Port",
        left_out=frozenset({"entry"}),
    ),
    Field("meta", dict[str, str], Setting(help="free metadata", default={}), "Meta", null=frozenset({"entry"})),
    Field(
        "tagged_addresses",
        dict[str, tuple[str, int]],
        Setting(help="more addresses with their ports, such as lan_ipv6", default={}),
        "TaggedAddresses",
        by_hand=False,
        left_out=frozenset({"agent", "entry", "flat"}),
    ),
    Field(
        "weight_passing",
        int,
        Setting(help="its weight among SRV records", default=1, unit="weight", minimum=1, maximum=MAX_WEIGHT),
        "Weights.Passing",
    ),
    Field(
        "weight_warning",
        int,
        Setting(help="its weight while in state warning", default=1, unit="weight", minimum=0, maximum=MAX_WEIGHT),
        "Weights.Warning",
    ),
    Field(
        "enable_tag_override",
        bool,
        Setting(help="let others change the tags in the catalog", default=False),
        "EnableTagOverride",
    ),
    _text(
        "region",
        "Locality.Region",
        "the region where it is; without region and zone those of its agent",
        is_later=True,
        of_host=True,
    ),
    _text("zone", "Locality.Zone", "the zone within that region", is_later=True, of_host=True),
    Field(
        "failover",
        tuple[str, ...],
        Setting(
            help="where DNS finds it while no instance here is healthy: dc2, or another-name@dc2, or tag.name@dc2",
            default=(),
            form=REMOTE,
        ),
        "Failover",
        is_later=True,
        left_out=frozenset({"agent", "entry", "flat"}),
    ),
)

NODE: tuple[Field, ...] = (
    _text("node_id", "ID", "a UUID that stays when the node is renamed"),
    _text("node", "Node", "its name"),
    _text("address", "Address", "where others reach it"),
    Field(
        "tagged_addresses",
        dict[str, str],
        Setting(help="more addresses", default={}),
        "TaggedAddresses",
        null=frozenset({"node"}),
    ),
    Field("meta", dict[str, str], Setting(help="free metadata", default={}), "Meta", null=frozenset({"node"})),
    _text("region", "Locality.Region", "the region where it is", is_later=True),
    _text("zone", "Locality.Zone", "the zone within that region", is_later=True),
    _text("agent_version", "", "version of its coordd-agent", is_later=True),
)

CHECK: tuple[Field, ...] = (
    _text("id", "CheckID", "tells the checks of one node apart"),
    _text("name", "Name", "its name for people"),
    _text("status", "Status", "passing, warning or critical"),
    _text("notes", "Notes", "text for people"),
    _text("output", "Output", "what its last run said"),
    _text("service_id", "ServiceID", "the service that it belongs to; the node if empty"),
    _text("type", "Type", "its kind"),
    _text("interval", "Interval", "time between two runs"),
    _text("timeout", "Timeout", "longest time that one run may take"),
)
"""Fields in the catalog. An agent makes a check from `coordd.services.check_kinds.SETTINGS`."""

LATER = tuple(one for one in SERVICE if one.is_later)


class Described(NamedTuple):
    """A service as commands and replies hold it."""

    definition: ServiceDefinition
    later: dict[str, FieldValue]
    """The later fields, without those that have their default."""


def describe(values: Mapping[str, Any]) -> Described:
    """Return the service with these values, by field name. Its id is its name if there is none."""
    first = {one.name: values[one.name] for one in SERVICE if not one.is_later and one.name in values}
    later = {one.name: values[one.name] for one in LATER if values.get(one.name) not in (None, one.setting.default)}
    return Described(ServiceDefinition(**{**first, "id": values["id"] or values["name"]}), later)


def with_defaults(later: Mapping[str, FieldValue], table: tuple[Field, ...] = SERVICE) -> dict[str, FieldValue]:
    """Return all later fields by name, including those that have their default."""
    return {one.name: later.get(one.name, one.setting.default) for one in table if one.is_later}
