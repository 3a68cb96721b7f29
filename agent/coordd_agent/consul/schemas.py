"""JSON response types, for the endpoint functions and the OpenAPI document."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, NotRequired, TypeAlias, TypedDict

import msgspec

from coordd.types import Index
from coordd_agent.services.consul_checks import definition_fields
from coordd_agent.services.consul_fields import document_fields

if TYPE_CHECKING:

    class _AtAgent(TypedDict): ...

    class _InEntry(TypedDict):
        ID: str

    class _Flat(TypedDict): ...

    class _Node(TypedDict):
        Node: str

    class _Check(TypedDict): ...

    class _Definition(TypedDict): ...
else:
    _Definition = definition_fields()
    _AtAgent, _InEntry, _Flat, _Node, _Check = map(document_fields, ("agent", "entry", "flat", "node", "check"))
"""The fields of services, nodes and checks that `consul_fields` defines."""


class Document(msgspec.Struct, rename="pascal", omit_defaults=True):
    """A document used in both requests and responses. Responses omit fields that have their default
    value, unless they are declared with `always`."""


def always[T](kind: Callable[[], T], name: str | None = None) -> T:
    """Declare a field that responses always include. In a request it is optional, and defaults to
    `kind()`."""
    field: T = msgspec.field(default_factory=partial(kind), name=name)  # msgspec takes a plain `tuple` for a default
    return field


class Identity(TypedDict):
    ID: str


class Node(_Node):
    Datacenter: str
    CreateIndex: Index
    ModifyIndex: Index


Number: TypeAlias = Annotated[int, msgspec.Meta(ge=-(1 << 63), le=(1 << 63) - 1)]
"""An integer that fits Go's `int64`."""


class MeshGateway(TypedDict, total=False):
    Mode: str


class Upstream(TypedDict, total=False):
    DestinationType: str
    DestinationPartition: str
    DestinationNamespace: str
    DestinationPeer: str
    DestinationName: str
    Datacenter: str
    LocalBindAddress: str
    LocalBindPort: Number
    LocalBindSocketPath: str
    LocalBindSocketMode: str
    Config: Mapping[str, Any]
    MeshGateway: MeshGateway
    CentrallyConfigured: bool


class ExposedPath(TypedDict, total=False):
    ListenerPort: Number
    Path: str
    LocalPathPort: Number
    Protocol: str
    ParsedFromCheck: bool


class Expose(TypedDict, total=False):
    Checks: bool
    Paths: list[ExposedPath]


class TransparentProxy(TypedDict, total=False):
    OutboundListenerPort: Number
    DialedDirectly: bool


class AccessLogs(TypedDict, total=False):
    Enabled: bool
    DisableListenerLogs: bool
    Type: str
    Path: str
    JSONFormat: str
    TextFormat: str


class EnvoyExtension(TypedDict, total=False):
    Name: str
    Required: bool
    Arguments: Mapping[str, Any]
    ConsulVersion: str
    EnvoyVersion: str


class Proxy(TypedDict, total=False):
    DestinationServiceName: str
    DestinationServiceID: str
    LocalServiceAddress: str
    LocalServicePort: Number
    LocalServiceSocketPath: str
    Mode: str
    Config: Mapping[str, Any]
    Upstreams: list[Upstream]
    MeshGateway: MeshGateway
    Expose: Expose
    TransparentProxy: TransparentProxy
    AccessLogs: AccessLogs
    EnvoyExtensions: list[EnvoyExtension]


class Connect(TypedDict, total=False):
    Native: bool


class Locality(TypedDict, total=False):
    Region: str
    Zone: str


class StoredMesh(TypedDict, total=False):
    """The JSON that the catalog stores as `ServiceDetails.mesh`."""

    Proxy: Proxy
    Connect: Connect
    SocketPath: str
    Locality: Locality


class Mesh(TypedDict):
    """Fields of a service that only programs for service meshes use."""

    Proxy: Proxy
    Connect: Connect
    SocketPath: NotRequired[str]


class Service(_InEntry, Mesh):
    Kind: NotRequired[str]
    CreateIndex: Index
    ModifyIndex: Index


class NodeWithServices(TypedDict):
    Node: Node | None
    Services: Mapping[str, Service] | Sequence[Service] | None


class CatalogService(_Flat):
    ID: str
    Node: str
    Address: str
    Datacenter: str
    TaggedAddresses: Mapping[str, str] | None
    NodeMeta: Mapping[str, str] | None
    ServiceKind: str
    ServiceSocketPath: str
    ServiceProxy: Proxy
    ServiceConnect: Connect
    CreateIndex: Index
    ModifyIndex: Index


class Check(_Check):
    Node: str
    ServiceName: str
    ServiceTags: Sequence[str] | None
    ExposedPort: int
    Definition: _Definition
    CreateIndex: Index
    ModifyIndex: Index


class HealthEntry(TypedDict):
    Node: Node
    Service: Service
    Checks: Sequence[Check]


class Key(TypedDict):
    LockIndex: int
    Key: str
    Flags: int
    Value: bytes | None
    Session: NotRequired[str]
    CreateIndex: Index
    ModifyIndex: Index


class SessionCheck(TypedDict):
    ID: str
    Namespace: str


class Session(TypedDict):
    ID: str
    Name: str
    Node: str
    LockDelay: int
    Behavior: str
    TTL: str
    NodeChecks: Sequence[str]
    ServiceChecks: Sequence[SessionCheck] | None
    CreateIndex: Index
    ModifyIndex: Index


class Event(TypedDict):
    ID: str
    Name: str
    Payload: bytes | None
    NodeFilter: str
    ServiceFilter: str
    TagFilter: str
    Version: int
    LTime: int


# --- transactions -------------------------------------------------------------------------------------------------------


class TxnService(Service):
    Tags: Sequence[str] | None


class TxnResult(TypedDict, total=False):
    """Exactly one field is set."""

    KV: Key
    Node: Node
    Service: TxnService
    Check: Check


class TxnError(TypedDict):
    OpIndex: int
    What: str


class TxnResponse(TypedDict):
    """Only a read-only transaction has the query metadata."""

    Results: Sequence[TxnResult] | None
    Errors: Sequence[TxnError] | None
    Index: NotRequired[Index]
    LastContact: NotRequired[int]
    KnownLeader: NotRequired[bool]
    ConsistencyLevel: NotRequired[str]
    NotModified: NotRequired[bool]
    Backend: NotRequired[int]


# --- prepared queries ---------------------------------------------------------------------------------------------------


class QueryTarget(Document):
    datacenter: str = always(str)
    peer: str = ""


class QueryFailover(Document):
    nearest_n: int = always(int)
    datacenters: tuple[str, ...] | None = always(lambda: None)
    targets: tuple[QueryTarget, ...] = ()
    """Another form of `datacenters`, which can also name peers."""


class QueryService(Document):
    service: str = always(str)
    failover: QueryFailover = always(QueryFailover)
    only_passing: bool = always(bool)
    ignore_check_ids: tuple[str, ...] | None = always(lambda: None, "IgnoreCheckIDs")
    near: str = always(str)
    tags: tuple[str, ...] | None = always(lambda: None)
    node_meta: dict[str, str] | None = always(lambda: None)
    service_meta: dict[str, str] | None = always(lambda: None)
    connect: bool = always(bool)
    peer: str = ""
    sameness_group: str = ""


class QueryTemplate(Document):
    type: str = always(str)
    regexp: str = always(str)
    remove_empty_tags: bool = always(bool)


class QueryDns(Document):
    ttl: str = always(str, "TTL")


class PreparedQuery(Document):
    id: str = always(str, "ID")
    name: str = always(str)
    session: str = always(str)
    token: str = always(str)
    template: QueryTemplate = always(QueryTemplate)
    service: QueryService = always(QueryService)
    dns: QueryDns = always(QueryDns, "DNS")
    create_index: Index = always(int)
    modify_index: Index = always(int)


class AboutRead(TypedDict):
    Index: Index
    LastContact: int
    KnownLeader: bool
    ConsistencyLevel: str
    NotModified: bool
    Backend: int


class QueryResult(AboutRead):
    Service: str
    Nodes: Sequence[HealthEntry]
    DNS: QueryDns
    Datacenter: str
    Failovers: int


class QueryExplanation(AboutRead):
    Query: PreparedQuery


# --- the servers --------------------------------------------------------------------------------------------------------


class RaftServer(TypedDict):
    ID: str
    Node: str
    Address: str
    Leader: bool
    ProtocolVersion: str
    Voter: bool
    LastIndex: Index


class RaftConfiguration(TypedDict):
    Servers: Sequence[RaftServer]
    Index: Index


class AutopilotSettings(TypedDict):
    CleanupDeadServers: bool
    LastContactThreshold: str
    MaxTrailingLogs: int
    MinQuorum: int
    ServerStabilizationTime: str
    RedundancyZoneTag: str
    DisableUpgradeMigration: bool
    UpgradeVersionTag: str
    Admit: bool
    CreateIndex: Index
    ModifyIndex: Index


class AnyServer(TypedDict):
    ID: str
    Name: str
    Address: str
    Version: str
    LastContact: str
    LastTerm: int
    LastIndex: Index
    Healthy: bool
    StableSince: str


class HealthOfServer(AnyServer):
    SerfStatus: str
    Leader: bool
    Voter: bool


class ServersHealth(TypedDict):
    Healthy: bool
    FailureTolerance: int
    Servers: Sequence[HealthOfServer]


class StateOfServer(AnyServer):
    NodeStatus: str
    Status: str
    NodeType: str
    Meta: Mapping[str, str]


class ServersState(TypedDict):
    Healthy: bool
    FailureTolerance: int
    OptimisticFailureTolerance: int
    Servers: Mapping[str, StateOfServer]
    Leader: str
    Voters: Sequence[str]


class UsageOfDatacenter(TypedDict):
    Nodes: int
    Services: int
    ServiceInstances: int
    ConnectServiceInstances: Mapping[str, int]
    BillableServiceInstances: int


class UsageReport(TypedDict):
    Usage: Mapping[str, UsageOfDatacenter]
    Index: Index
    LastContact: int
    KnownLeader: bool


class Success(TypedDict):
    Success: bool


# --- this host ----------------------------------------------------------------------------------------------------------


class AgentService(_AtAgent):
    Datacenter: str
    ContentHash: NotRequired[str]


class Member(TypedDict):
    Name: str
    Addr: str
    Port: int
    Tags: Mapping[str, str]
    Status: int
    ProtocolMin: int
    ProtocolMax: int
    ProtocolCur: int
    DelegateMin: int
    DelegateMax: int
    DelegateCur: int


class Place(Document):
    vec: tuple[float, ...] = always(tuple)
    error: float = always(float)
    adjustment: float = always(float)
    height: float = always(float)


class NodeCoordinate(TypedDict):
    Node: str
    Segment: str
    Coord: Place


class DatacenterCoordinates(TypedDict):
    Datacenter: str
    AreaID: str
    Coordinates: Sequence[NodeCoordinate]
