"""JSON response types of the agent's own details, its host and its metrics."""

from collections.abc import Mapping, Sequence
from typing import TypedDict

from coordd_agent.consul.schemas import AgentService, Check, Member, Place


class AgentConfig(TypedDict):
    Datacenter: str
    PrimaryDatacenter: str
    NodeName: str
    NodeID: str
    Server: bool
    Revision: str
    Version: str
    BuildDate: str
    SessionTTLMin: int


class DebugConfig(TypedDict):
    SessionTTLMin: str
    ConnectEnabled: bool
    EnableDebug: bool
    GRPCPort: int
    GRPCTLSPort: int
    DNSPort: int
    DNSAddrs: Sequence[str]


class AgentSelf(TypedDict):
    """Go's client needs an object or null in every field."""

    Config: AgentConfig
    DebugConfig: DebugConfig
    Coord: Place
    Member: Member
    Stats: Mapping[str, Mapping[str, str]]
    Meta: Mapping[str, str]
    xDS: None


class AgentVersion(TypedDict):
    SHA: str
    BuildDate: str
    HumanVersion: str
    FIPS: str


class AgentServiceHealth(TypedDict):
    AggregatedStatus: str
    Service: AgentService
    Checks: Sequence[Check]


class HostMemory(TypedDict):
    total: int
    available: int
    used: int
    usedPercent: float
    free: int


class HostCpu(TypedDict):
    cpu: int
    cores: int
    modelName: str


class HostSystem(TypedDict):
    hostname: str
    uptime: int
    bootTime: int
    procs: int
    os: str
    kernelVersion: str
    kernelArch: str


class HostDisk(TypedDict):
    path: str
    total: int
    free: int
    used: int
    usedPercent: float


class Host(TypedDict):
    Memory: HostMemory
    CPU: Sequence[HostCpu]
    Host: HostSystem
    Disk: HostDisk
    CollectionTime: int
    Errors: None


class Gauge(TypedDict):
    Name: str
    Value: float
    Labels: Mapping[str, str]


class Series(TypedDict):
    Name: str
    Points: Sequence[float]


class Counter(TypedDict):
    """`Sum` is the counter's value, and `Count` is that value rounded down."""

    Name: str
    Count: int
    Sum: float
    Labels: Mapping[str, str]


class Metrics(TypedDict):
    Timestamp: str
    Gauges: Sequence[Gauge]
    Points: Sequence[Series]
    Counters: Sequence[Counter]
    Samples: Sequence[Counter]
