"""The field schemas of services, nodes and checks. They drive service files, Consul requests and
responses, `coordctl` options and JSON, the example file and the tables in docs/reference/services.md."""

from collections.abc import Mapping
from typing import Any, Literal, NamedTuple, TypeAlias

import msgspec

from coordd.messages import named_ports
from coordd.messages.command import FieldValue, ServiceDefinition
from coordd.messages.validation import MAX_PORT, MAX_WEIGHT
from coordd.settings.config import HOST, NON_EMPTY, UNSET, Setting
from coordd.settings.formats import REMOTE, Format

Document: TypeAlias = Literal["agent", "entry", "flat", "node", "check"]
"""The shapes in which Consul's API returns them: a service as its agent shows it (`agent`), nested
in a node or health entry (`entry`) or flattened with its node (`flat`); a node; a check."""


class Field(NamedTuple):
    name: str
    """Name in commands, in our own files, and in the JSON of `coordctl`."""
    kind: Any
    """Type of the value."""
    setting: Setting
    """Meaning, default and limits of the value."""
    consul: str
    """Name in Consul's JSON. `Weights.Passing` is the field `Passing` of an object `Weights`. A
    service or node field with "" does not appear there."""
    is_extension: bool = False
    """Whether this is an extension field, stored in `command.LaterFields`. Fields added since
    feature level 4 are."""
    option: str = ""
    """The `coordctl services register` option, if its name differs from the field's."""
    is_native: bool = True
    """Whether service files and `coordctl` support the field, in addition to Consul's API."""
    from_agent: bool = False
    """A service that sets none of these fields inherits them from the agent's settings of the same
    names."""
    omitted: frozenset[Document] = frozenset()
    """Consul's documents that omit the field while it is empty."""
    null: frozenset[Document] = frozenset()
    """Consul's documents that show `null` while the field is empty."""


def value_error(table: tuple[Field, ...], values: Mapping[str, Any], *, bounded: bool = True) -> str | None:
    """Return the error for the first invalid value, or None.

    Unknown fields belong to a later version and are ignored. If `bounded` is false, only types are
    checked, so that data registered before a field had limits stays readable.
    """
    for field in table:
        value = values.get(field.name, field.setting.default)
        if error := type_error(field.kind, value):
            return f"{field.name}: {error}"
        if bounded and (reason := field.setting.find_error(value)) is not None:
            return f"{field.name} = {value!r:.100}: must be {field.setting.allowed(field.kind)}{reason}"
    return None


def type_error(kind: Any, value: Any) -> str | None:
    if type(value) is kind:
        return None
    try:
        msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        return str(error)
    return None


def _text(name: str, consul: str, help: str, *, is_extension: bool = False, from_agent: bool = False) -> Field:
    return Field(name, str, Setting(help=help, default=""), consul, is_extension=is_extension, from_agent=from_agent)


PORTS = Field(
    named_ports.FIELD,
    tuple[str, ...],
    Setting(
        help="named ports, such as http=8080=default or metrics=9090; the default, or else the first, becomes its port",
        default=(),
        form=Format("NAME=PORT or NAME=PORT=default", named_ports.syntax_error),
    ),
    "Ports",
    is_extension=True,
    option="named_port",
    omitted=frozenset({"agent", "entry", "flat"}),
)

SERVICE: tuple[Field, ...] = (
    Field(
        "name",
        str,
        Setting(
            help="the service's name; letters, digits and hyphens to be resolvable by DNS",
            default=UNSET,
            form=NON_EMPTY,
        ),
        "Name",
    ),
    _text("id", "ID", "unique id of the instance on its node; the name if empty"),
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
        Setting(help="the port it listens on", default=0, unit="port", minimum=0, maximum=MAX_PORT),
        "Port",
        omitted=frozenset({"entry"}),
    ),
    Field("meta", dict[str, str], Setting(help="arbitrary metadata", default={}), "Meta", null=frozenset({"entry"})),
    Field(
        "tagged_addresses",
        dict[str, tuple[str, int]],
        Setting(help="additional addresses with their ports, such as lan_ipv6", default={}),
        "TaggedAddresses",
        is_native=False,
        omitted=frozenset({"agent", "entry", "flat"}),
    ),
    Field(
        "weight_passing",
        int,
        Setting(help="its weight in SRV records", default=1, unit="weight", minimum=1, maximum=MAX_WEIGHT),
        "Weights.Passing",
    ),
    Field(
        "weight_warning",
        int,
        Setting(help="its weight while its status is warning", default=1, unit="weight", minimum=0, maximum=MAX_WEIGHT),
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
        "its region; the agent's region and zone apply if neither is set",
        is_extension=True,
        from_agent=True,
    ),
    _text("zone", "Locality.Zone", "the zone within that region", is_extension=True, from_agent=True),
    Field(
        "failover",
        tuple[str, ...],
        Setting(
            help="DNS failover targets if no local instance is healthy: dc2, or another-name@dc2, or tag.name@dc2",
            default=(),
            form=REMOTE,
        ),
        "Failover",
        is_extension=True,
        omitted=frozenset({"agent", "entry", "flat"}),
    ),
    PORTS,
)

NODE: tuple[Field, ...] = (
    _text("node_id", "ID", "a UUID that survives renaming the node"),
    _text("node", "Node", "its name"),
    _text("address", "Address", "its advertised address"),
    Field(
        "tagged_addresses",
        dict[str, str],
        Setting(help="additional addresses", default={}),
        "TaggedAddresses",
        null=frozenset({"node"}),
    ),
    Field("meta", dict[str, str], Setting(help="arbitrary metadata", default={}), "Meta", null=frozenset({"node"})),
    _text("region", "Locality.Region", "its region", is_extension=True),
    _text("zone", "Locality.Zone", "the zone within that region", is_extension=True),
    _text("agent_version", "", "version of its coordd-agent", is_extension=True),
)

CHECK: tuple[Field, ...] = (
    _text("id", "CheckID", "unique id of the check on its node"),
    _text("name", "Name", "its display name"),
    _text("status", "Status", "passing, warning or critical"),
    _text("notes", "Notes", "free-form notes"),
    _text("output", "Output", "output of its last run"),
    _text("service_id", "ServiceID", "the service that it belongs to; the node if empty"),
    _text("type", "Type", "its kind"),
    _text("interval", "Interval", "time between runs"),
    _text("timeout", "Timeout", "timeout for each run"),
)
"""A check's fields in the catalog. Check definitions use `coordd.services.check_kinds.SETTINGS`."""

EXTENSION_FIELDS = tuple(field for field in SERVICE if field.is_extension)


class Described(NamedTuple):
    """A service in the form that commands and responses use."""

    definition: ServiceDefinition
    later: dict[str, FieldValue]
    """The extension fields that differ from their defaults."""


def describe(values: Mapping[str, Any]) -> Described:
    """Build a service from values by field name. The id defaults to the name, and the port to the
    default named port."""
    core = {field.name: values[field.name] for field in SERVICE if not field.is_extension and field.name in values}
    later = {
        field.name: values[field.name]
        for field in EXTENSION_FIELDS
        if values.get(field.name) not in (None, field.setting.default)
    }
    if PORTS.name in later and not core.get("port"):
        core["port"] = named_ports.default_port(named_ports.ports_of(later))
    return Described(ServiceDefinition(**{**core, "id": values["id"] or values["name"]}), later)


def with_defaults(later: Mapping[str, FieldValue], table: tuple[Field, ...] = SERVICE) -> dict[str, Any]:
    """Return the extension fields as `coordctl` shows them: by name, with defaults filled in. Named
    ports are objects, and are omitted if there are none."""
    shown: dict[str, Any] = {
        field.name: later.get(field.name, field.setting.default) for field in table if field.is_extension
    }
    if shown.pop(PORTS.name, None) and (ports := named_ports.ports_of(later)):
        shown[PORTS.name] = [port._asdict() for port in ports]
    return shown
