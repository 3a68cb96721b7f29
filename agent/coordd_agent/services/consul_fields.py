"""Converts services, nodes and checks to and from Consul's JSON, driven by the schemas in
`coordd.services`. The `…Input` classes are the types of requests and definitions."""

from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple, NotRequired, TypeAlias, TypedDict, get_args

import msgspec

from coordd.messages.command import CheckDefinition, FieldValue, LaterFields, ServiceDefinition
from coordd.messages.named_ports import consul_ports
from coordd.messages.query import NodeInfo
from coordd.services.service import CHECK, NODE, PORTS, SERVICE, Described, Document, Field, describe, type_error


class TaggedAddress(msgspec.Struct, frozen=True, rename="pascal"):
    address: str = ""
    port: int = 0


class ServiceAddress(TypedDict):
    Address: str
    Port: int


class ServicePort(TypedDict):
    Name: str
    Port: int
    Default: bool


Table: TypeAlias = tuple[Field, ...]

_SERVICE_INPUT = tuple(field for field in SERVICE if field is not PORTS)
"""`consul_definitions.with_named_ports` reads the named ports, because they also determine the port."""


class _Kind(NamedTuple):
    input_type: Any
    output_type: Any
    read: Callable[[Any], Any] = lambda value: value
    show: Callable[[Any], Any] | None = None


_KINDS: Mapping[Any, _Kind] = {
    tuple[str, ...]: _Kind(list[str], Sequence[str], tuple),
    dict[str, str]: _Kind(dict[str, str], Mapping[str, str]),
    dict[str, tuple[str, int]]: _Kind(
        dict[str, TaggedAddress],
        Mapping[str, ServiceAddress],
        lambda given: {name: (tagged.address, tagged.port) for name, tagged in given.items()},
        lambda value: {name: {"Address": address, "Port": port} for name, (address, port) in value.items()},
    ),
}
_PORTS = _Kind(None, list[ServicePort], show=lambda texts: consul_ports({PORTS.name: texts}))


def _kind(field: Field) -> _Kind:
    if field is PORTS:
        return _PORTS
    return _KINDS.get(field.kind) or _Kind(field.kind, field.kind)


def _by_object(table: Table) -> dict[str, dict[str, Field]]:
    """Return the fields by Consul name, grouped by the nested object that contains them ("" for the
    top level)."""
    objects: dict[str, dict[str, Field]] = {}
    for field in filter(attrgetter("consul"), table):
        outer, _, name = field.consul.rpartition(".")
        objects.setdefault(outer, {})[name] = field
    return objects


# --- decoding ---------------------------------------------------------------------------------------------------------


def _input_struct(table: Table, renamed: Mapping[str, str] = {}) -> Any:
    """Build a struct type with the table's fields, applying `renamed` to their JSON names."""
    by_object = _by_object(table)
    objects = [
        (outer.lower(), _struct(outer, fields) | None, msgspec.field(name=outer, default=None))
        for outer, fields in by_object.items()
        if outer
    ]
    return _struct("Fields", {renamed.get(name, name): field for name, field in by_object[""].items()}, objects)


def _struct(title: str, fields: Mapping[str, Field], more: Sequence[Any] = ()) -> Any:
    """Build a struct type. As in Go, missing fields get their zero value instead of coordd's
    default."""
    kinds = {name: _kind(field).input_type for name, field in fields.items()}
    own = [
        (field.name, kinds[name], msgspec.field(name=name, default_factory=kinds[name]))
        for name, field in fields.items()
    ]
    return msgspec.defstruct(title, [*own, *more], frozen=True)


if TYPE_CHECKING:

    class AgentServiceInput(msgspec.Struct, frozen=True):
        id: str = ""
        name: str = ""

        def __getattr__(self, name: str) -> Any: ...

    class NodeInput(msgspec.Struct, frozen=True):
        node: str = ""
        address: str = ""
        node_id: str = ""

        def __getattr__(self, name: str) -> Any: ...

    class CheckInput(msgspec.Struct, frozen=True):
        id: str = ""
        name: str = ""
        status: str = ""
        output: str = ""
        service_id: str = ""

        def __getattr__(self, name: str) -> Any: ...

    CatalogServiceInput = AgentServiceInput
    RegistrationNodeInput = NodeInput
else:
    CheckInput = _input_struct(CHECK)
    AgentServiceInput = _input_struct(_SERVICE_INPUT)
    CatalogServiceInput = _input_struct(_SERVICE_INPUT, {"Name": "Service"})
    NodeInput, RegistrationNodeInput = _input_struct(NODE), _input_struct(NODE, {"Meta": "NodeMeta"})


def read(service: AgentServiceInput) -> Described:
    return describe(_values(service, _SERVICE_INPUT))


def read_node(node: NodeInput) -> dict[str, Any]:
    """Return the node's fields for a `Register` command. Node ids are case-insensitive."""
    values = _values(node, NODE)
    later = {field.name: value for field in NODE if field.is_extension and (value := values.pop(field.name, None))}
    return {
        **values,
        "node_id": node.node_id.lower(),
        "later_fields": (LaterFields("node", "", later),) if later else (),
    }


def _values(decoded: Any, table: Table) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for outer, fields in _by_object(table).items():
        container = getattr(decoded, outer.lower()) if outer else decoded
        for field in fields.values():
            values[field.name] = (
                field.setting.default if container is None else _kind(field).read(getattr(container, field.name))
            )
    return values


# --- encoding ---------------------------------------------------------------------------------------------------------


def _table(where: Document) -> Table:
    return {"node": NODE, "check": CHECK}.get(where, SERVICE)


def _name(consul: str, where: Document) -> str:
    """Return a field's name in this kind of document. A service's `Name` becomes `Service`, and a
    flat document prefixes every name with `Service`."""
    if where == "flat":
        return "Service" + consul
    return "Service" if consul == "Name" and where != "check" else consul


def document_fields(where: Document) -> Any:
    types: dict[str, Any] = {}
    typed_dict: Any = TypedDict  # called with runtime data, which mypy does not support
    for outer, fields in _by_object(_table(where)).items():
        kinds = {name: _kind(field).output_type for name, field in fields.items()}
        if outer:
            all_extensions = all(field.is_extension for field in fields.values())
            kind = typed_dict(outer, kinds, total=not all_extensions)
            types[_name(outer, where)] = NotRequired[kind] if all_extensions else kind
            continue
        for name, field in fields.items():
            kind = kinds[name] | None if where in field.null else kinds[name]
            types[_name(name, where)] = NotRequired[kind] if where in field.omitted or field.is_extension else kind
    return typed_dict("Fields", types)


class _FieldLayout(NamedTuple):
    field: str
    name: str
    inner: str
    """The name inside the object `name`, if the field is in one."""
    omit_empty: bool
    is_null: bool
    """Whether an empty field that is not omitted is encoded as null."""
    show: Callable[[Any], Any] | None
    kind: Any


class _Layout(NamedTuple):
    """The precomputed layout of a kind of document. A response can list thousands of services."""

    names: tuple[str, ...]
    values: Callable[[Any], tuple[Any, ...]]
    """Returns the values of the fields that need no conversion."""
    others: tuple[_FieldLayout, ...]
    later: tuple[_FieldLayout, ...]


def _layout(where: Document) -> _Layout:
    plain: dict[str, str] = {}
    others: list[_FieldLayout] = []
    later: list[_FieldLayout] = []
    for field in filter(attrgetter("consul"), _table(where)):
        name, _, inner = _name(field.consul, where).partition(".")
        is_left_out = where in field.omitted or field.is_extension
        place = _FieldLayout(field.name, name, inner, is_left_out, where in field.null, _kind(field).show, field.kind)
        if field.is_extension:
            later.append(place)
        elif inner or is_left_out or place.is_null or place.show:
            others.append(place)
        else:
            plain[name] = field.name
    return _Layout(tuple(plain), attrgetter(*plain.values()), tuple(others), tuple(later))


_LAYOUTS: Mapping[Document, _Layout] = {where: _layout(where) for where in get_args(Document)}


def document(
    thing: ServiceDefinition | NodeInfo | CheckDefinition, where: Document, later: Mapping[str, FieldValue] = {}
) -> dict[str, Any]:
    form = _LAYOUTS[where]
    result: dict[str, Any] = dict(zip(form.names, form.values(thing), strict=True))
    for place in form.others:
        _encode_field(place, getattr(thing, place.field), result)
    if later:
        for place in form.later:
            value = later.get(place.field)
            if type_error(place.kind, value) is None:  # a restored backup may contain any value
                _encode_field(place, value, result)
    return result


def _encode_field(layout: _FieldLayout, value: Any, result: dict[str, Any]) -> None:
    if value and layout.show is not None:
        value = layout.show(value)
    if not value:
        if layout.omit_empty:
            return
        value = None if layout.is_null else value
    if layout.inner:
        result.setdefault(layout.name, {})[layout.inner] = value
    else:
        result[layout.name] = value
