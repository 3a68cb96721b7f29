"""Every setting of an agent (`AgentSettings`), and the tables in the files of `services_dir`
(`ServicesFile`). `coordd.settings.config.load` reads both; configs/agent.toml shows all
settings."""

import ipaddress
import re
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from coordd.processes.audit_file import AuditSettings
from coordd.processes.data_dir import AGENT, find_data
from coordd.services.check_kinds import ABOUT_HOST, CheckTable
from coordd.services.service import SERVICE
from coordd.settings.config import (
    ADDRESS,
    FQDN,
    HOST,
    NAME,
    PUBLIC_KEY,
    SEED,
    SEED_ADDRESS,
    Form,
    Setting,
    is_ip,
    make_table,
    setting,
    table,
)

KIB = 1024
MIB = 1024 * KIB
MAX_TTL_S = 2**31 - 1


def _node_fault(text: str) -> str | None:
    labels = text.split(".")
    fits = all(re.fullmatch(r"[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?", label) for label in labels)
    return None if fits and len(text) <= 200 else "has another form"


NODE_NAME = Form("letters, digits and hyphens, also in parts joined by dots, at most 200 characters", _node_fault)
TTL_NAME = Form(
    "a service's name, its beginning with * behind it, or * for all",
    lambda text: None if re.fullmatch(r"[^*\s]+\*?|\*", text) else "has another form",
)
OPTIONAL_ADDRESS = Form(f"{ADDRESS.text}, or empty", lambda text: ADDRESS.find_fault(text) if text else None)
_DASHBOARD_PARTS = ("Service.Name", "Service.Namespace", "Service.Partition", "Datacenter")


def _dashboard_fault(text: str) -> str | None:
    parts = re.compile(r"\{\{(.*?)\}\}")
    if text and not re.fullmatch(r"https?://\S+", parts.sub("", text)):
        return "does not begin with http:// or https://, or has blanks"
    unknown = [part for part in parts.findall(text) if part.strip() not in _DASHBOARD_PARTS]
    return f"has {{{{{unknown[0]}}}}}, which stands for nothing" if unknown else None


DASHBOARD = Form(
    f"an address with http or https, in which {', '.join(f'{{{{{part}}}}}' for part in _DASHBOARD_PARTS)} are replaced; or empty",
    _dashboard_fault,
)
OPTIONAL_SOCKET = Form(
    "an absolute path such as /run/podman/podman.sock, or empty",
    lambda text: None if text[:1] in ("", "/") else "does not begin with /",
)
OPTIONAL_FQDN = Form(f"{FQDN.text}, or empty", lambda text: FQDN.find_fault(text) if text else None)


def _recursor_fault(text: str) -> str | None:
    return None if is_ip(text) else ADDRESS.find_fault(text)


def _network_fault(text: str) -> str | None:
    try:
        ipaddress.ip_network(text)
    except ValueError:
        return "is no network, or has bits set behind its prefix"
    return None


RECURSOR = Form("a numeric address such as 9.9.9.9, with a port if it is not 53: 127.0.0.1:5353", _recursor_fault)
NETWORK = Form("a network such as 10.0.0.0/8 or fd00::/8", _network_fault)


@table
class ServerEntry:
    """[[servers]]: a server to contact first. The agent learns the others from the cluster."""

    address: str = setting("the server's client address", form=SEED_ADDRESS)
    public_key: str = setting("the server's public key", form=PUBLIC_KEY)


@table
class ServiceTtl:
    """[[dns.service_ttl]]: how long resolvers may cache a service's records."""

    name: str = setting("the service, its beginning followed by *, or * for all", form=TTL_NAME)
    ttl_s: int = setting("TTL of its records", unit="s", minimum=0, maximum=MAX_TTL_S)


@table
class SoaSettings:
    """[dns.soa]: the times in the zone's SOA record."""

    refresh_s: int = setting("refresh", default=3_600, unit="s", minimum=0, maximum=MAX_TTL_S)
    retry_s: int = setting("retry", default=600, unit="s", minimum=0, maximum=MAX_TTL_S)
    expire_s: int = setting("expire", default=86_400, unit="s", minimum=0, maximum=MAX_TTL_S)
    minimum_ttl_s: int = setting(
        "how long a negative answer may be kept", default=0, unit="s", minimum=0, maximum=MAX_TTL_S
    )


@table
class DnsSettings:
    """[dns]: the DNS server, and how it answers."""

    address: str = setting("UDP and TCP address of the DNS server", default="127.0.0.1:8600", form=ADDRESS)
    more_addresses: tuple[str, ...] = setting("others at which it answers as well", default=(), form=ADDRESS)
    datacenter: str = setting("the label that may follow a kind: web.service.dc1.coord", default="dc1", form=NAME)
    domain: str = setting("names end in this", default="coord", form=FQDN)
    alt_domain: str = setting('names may end in this as well; "" for none', default="consul", form=OPTIONAL_FQDN)
    node_ttl_s: int = setting("TTL of nodes' records", default=0, unit="s", minimum=0, maximum=MAX_TTL_S)
    service_ttl: tuple[ServiceTtl, ...] = setting(
        "TTL of services' records; 0 for those not listed; the longest name that fits counts", default=()
    )
    only_passing: bool = setting("leave out instances in state warning, too", default=False)
    udp_answer_limit: int = setting(
        "records in a UDP answer to a resolver that takes 512 bytes", default=3, unit="records", minimum=1, maximum=8
    )
    udp_max_bytes: int = setting(
        "largest UDP answer to another host, however much it takes: larger ones travel in fragments, which get lost",
        default=1_232,
        unit="bytes",
        minimum=512,
        maximum=65_467,
    )
    a_record_limit: int = setting(
        "A and AAAA records in any answer; 0 for no limit", default=0, unit="records", minimum=0, maximum=65_535
    )
    enable_truncate: bool = setting(
        "set the TC bit also when only some of a service's instances fit into a UDP answer", default=False
    )
    compression: bool = setting("write names that repeat themselves but once, as a pointer", default=True)
    node_meta_txt: bool = setting("add a node's metadata as TXT records to its addresses", default=True)
    nxdomain_above_names: tuple[str, ...] = setting(
        "domains in which names like service.consul, that only have others below them, do not exist, as at Consul; "
        "elsewhere they exist without records, for resolvers that ask label by label (QNAME minimisation)",
        default=("consul",),
        form=FQDN,
    )
    several_tags: bool = setting(
        "read v1.primary.web as instances with both tags, if none has the tag v1.primary", default=True
    )
    wan_addresses: bool = setting(
        "answer with the wan addresses of nodes and services, for programs outside the datacenter's network",
        default=False,
    )
    zone_key: str = setting(
        "metadata of nodes that says in which zone they are: instances in this host's zone come first; empty for none",
        default="zone",
    )
    min_answered_percent: int = setting(
        "if failing checks leave fewer of a service's instances than this, all are answered; 0 for off",
        default=0,
        unit="percent",
        minimum=0,
        maximum=100,
    )
    token_file: Path | None = setting(
        "file with the token that answers are found with, empty for the anonymous one; the agent's own if left out; "
        "read again on SIGHUP",
        default=None,
    )
    recursors: tuple[str, ...] = setting(
        "name servers that are asked about other domains, in this order", default=(), form=RECURSOR
    )
    recursor_strategy: str = setting(
        "which recursor is asked first", default="sequential", choices=("sequential", "random")
    )
    recursor_timeout_ms: int = setting(
        "after which the next recursor is asked", default=2_000, unit="ms", minimum=10, maximum=60_000
    )
    recursion_networks: tuple[str, ...] = setting(
        "whose questions go to the recursors; all others are refused", default=("127.0.0.0/8", "::1/128"), form=NETWORK
    )
    max_wait_ms: int = setting(
        "how long a query waits for the first view of what it asks for",
        default=1_000,
        unit="ms",
        minimum=0,
        maximum=30_000,
    )
    max_waiting: int = setting(
        "queries that wait at once; beyond it they get no answer",
        default=256,
        unit="queries",
        minimum=1,
        maximum=65_536,
    )
    packet_cache_entries: int = setting(
        "finished answers kept", default=8_192, unit="entries", minimum=16, maximum=1_000_000
    )
    packet_cache_bytes: int = setting(
        "memory for finished answers, for TCP, UDP and UDP of this host each",
        default=16 * MIB,
        unit="bytes",
        minimum=64 * KIB,
        maximum=1024 * MIB,
    )
    tcp_connections: int = setting(
        "TCP connections at once", default=128, unit="connections", minimum=1, maximum=65_536
    )
    tcp_idle_ms: int = setting(
        "silence after which a TCP connection is closed", default=10_000, unit="ms", minimum=100, maximum=600_000
    )
    soa: SoaSettings = setting("times in the SOA record", default=SoaSettings())

    @property
    def domains(self) -> tuple[str, ...]:
        """Return the domains in lower case and without trailing dots, the primary one first."""
        return tuple(dict.fromkeys(d.lower().rstrip(".") for d in (self.domain, self.alt_domain) if d))

    def service_ttl_of(self, service: str) -> int:
        """Return the TTL of a service's records: its own, or that of the longest fitting beginning."""
        best, ttl = -1, 0
        for entry in self.service_ttl:
            name = entry.name.lower()
            if name == service:
                return entry.ttl_s
            if name.endswith("*") and service.startswith(name[:-1]) and len(name) > best:
                best, ttl = len(name), entry.ttl_s
        return ttl


@table
class TlsSettings:
    """[http.tls]: the HTTP API over HTTPS."""

    address: str = setting("address of the HTTPS server; off if empty", default="", form=OPTIONAL_ADDRESS)
    more_addresses: tuple[str, ...] = setting("others at which it answers as well", default=(), form=ADDRESS)
    cert_file: Path | None = setting(
        "certificate that it shows, with what signed it; read again on SIGHUP", default=None
    )
    key_file: Path | None = setting("private key of that certificate", default=None)
    client_ca_file: Path | None = setting(
        "only clients get in whose certificate one of these authorities has signed; all if left out", default=None
    )


@table
class HttpSettings:
    """[http]: Consul's HTTP API."""

    address: str = setting(
        "address of the HTTP server; off if empty; whoever reaches it can ask, so let only this host, or use access "
        "control",
        default="127.0.0.1:8500",
        form=OPTIONAL_ADDRESS,
    )
    more_addresses: tuple[str, ...] = setting("others at which it answers as well", default=(), form=ADDRESS)
    idle_s: int = setting(
        "silence after which a connection without a request is closed", default=120, unit="s", minimum=1, maximum=3_600
    )
    connections: int = setting(
        "connections at once; all APIs together use at most three quarters of the file descriptors",
        default=20_000,
        unit="connections",
        minimum=16,
        maximum=1_000_000,
    )
    connections_per_address: int = setting(
        "of them from one other host; with the default, etcd's API allows three quarters of `connections`",
        default=200,
        unit="connections",
        minimum=1,
        maximum=1_000_000,
    )
    requests_per_s: int = setting(
        "requests a second of one token, and of one other host; beyond, the answer is 429; 0 for no limit, and none "
        "for management tokens",
        default=0,
        unit="requests",
        minimum=0,
        maximum=1_000_000,
    )
    hosts: tuple[str, ...] = setting(
        "names under which programs ask this agent, besides addresses, names without a dot, its node's names in DNS, and over TLS "
        "those in its certificate; *.lan stands for all below. Others are refused, since a web page may be behind them",
        default=(),
    )
    token_file: Path | None = setting(
        "file with the token of requests that bring none: whoever reaches the address may do what it may; anonymous "
        "if left out; read again on SIGHUP",
        default=None,
    )
    ui: bool = setting("serve the web page under /ui", default=False)
    dashboard_url: str = setting(
        "where the web page finds the dashboard of a service; anybody who can open the page sees this address",
        default="",
        form=DASHBOARD,
    )
    tls: TlsSettings = setting("the same over HTTPS; `coordctl tls` makes certificates", default=TlsSettings())


@table
class EtcdSettings:
    """[etcd]: the API of etcd, version 3."""

    address: str = setting("address for gRPC and JSON; off if empty", default="", form=OPTIONAL_ADDRESS)
    tls: bool = setting("speak TLS, with the certificates of [http.tls]", default=False)
    users_dir: Path | None = setting(
        "folder with the tokens of users who log in by certificate: the name of each file is the common name in a "
        "client's certificate, which an authority of http.tls.client_ca_file has signed; read again on SIGHUP",
        default=None,
    )
    progress_s: int = setting(
        "an idle watch that wants to know its position is told it this often; 5 for Kubernetes' API server",
        default=600,
        unit="s",
        minimum=1,
        maximum=86_400,
    )


@table
class CacheSettings:
    """[cache]: the cache of query results that this host uses."""

    max_entries: int = setting("views kept", default=1_024, unit="entries", minimum=1, maximum=15_000)
    max_absent: int = setting(
        "views kept of names that do not exist", default=256, unit="entries", minimum=1, maximum=4_000
    )
    max_bytes: int = setting("memory for views", default=32 * MIB, unit="bytes", minimum=64 * KIB, maximum=1024 * MIB)
    idle_s: int = setting(
        "time without use after which a view ends; never while no server is reachable",
        default=600,
        unit="s",
        minimum=1,
        maximum=604_800,
    )
    max_stale_ms: int = setting(
        "age above which a view is no longer answered from; 0 for no limit",
        default=0,
        unit="ms",
        minimum=0,
        maximum=7 * 86_400_000,
    )


@table
class CheckSettings:
    """[checks]: what health checks may do."""

    allow_link_local: bool = setting(
        "let HTTP checks ask link-local addresses, where clouds keep secrets", default=False
    )
    about_host_over_http: bool = setting(
        "let requests over HTTP register checks that tell which files and processes this host has: those with "
        f"{', '.join(ABOUT_HOST[:-1])} or {ABOUT_HOST[-1]}; so does scripts = all",
        default=False,
    )
    scripts: str = setting(
        "whose checks may run programs, as the agent's user: nobody's, those of files in services_dir, or all, also those "
        "registered by whoever may register services",
        default="off",
        choices=("off", "files", "all"),
    )


@table
class ContainerSettings:
    """[containers]: services that containers describe by their labels."""

    socket: str = setting(
        "socket of Docker or Podman, whose running containers are registered by their labels, such as "
        "coordd.name=web; the agent's user must be able to open it; off if empty",
        default="",
        form=OPTIONAL_SOCKET,
    )


@table
class SyncSettings:
    """[sync]: how the catalog is kept up to date with what is registered here."""

    interval_s: float = setting(
        "how often the catalog is compared, besides at each change", default=60.0, unit="s", minimum=1, maximum=3_600
    )
    output_interval_s: float = setting(
        "least time between two writes of a check whose output alone changed",
        default=300.0,
        unit="s",
        minimum=0,
        maximum=86_400,
    )


@table
class AgentSettings:
    """The whole configuration file."""

    node: str = setting("name of this host in the catalog; the host's own name if empty", default="", form=NODE_NAME)
    address: str = setting(
        "address under which others reach this host; if empty, that of its connection to the servers, also after it has changed",
        default="",
        form=HOST,
    )
    data_dir: Path = setting(
        "folder for registrations and identity, this agent's alone; in a volume of another user, its folder `agent`",
        default=Path("/var/lib/coordd-agent"),
    )
    local_socket: Path = setting(
        "socket for coordctl and other programs on this host; only the agent's user may open it",
        default=Path("/run/coordd/agent.sock"),
    )
    services_dir: Path | None = setting(
        "folder of files with services and checks of this host: *.toml, see services.d/web.toml, and *.json and *.hcl"
        " with Consul's definitions; read again on SIGHUP",
        default=None,
    )
    token_file: Path | None = setting(
        "file with the secret of the agent's ACL token, which needs node:write for this node, service:write for its "
        "services, and read for what it answers; read again on SIGHUP",
        default=None,
    )
    join_token_file: Path | None = setting(
        "file with a join token, from `coordctl acl join-token`, by which an agent without a token_file gets a token "
        "of its own; it keeps that in data_dir",
        default=None,
    )
    region: str = setting(
        "region of this host: instances there come first, behind those in its zone; its services have it unless they "
        "say otherwise",
        default="",
    )
    zone: str = setting(
        "zone of this host within its region, likewise: a room, a rack, a provider's zone; if empty, what "
        "dns.zone_key names",
        default="",
    )
    join: tuple[str, ...] = setting(
        "names of servers that share a secret, as in their own file; the agent learns their keys", default=(), form=SEED
    )
    cluster_key: str = setting(
        "the public key of that secret, as `coordctl keys cluster` prints it", default="", form=PUBLIC_KEY
    )
    secret_file: Path | None = setting("file with that secret, in place of cluster_key", default=None)
    servers: tuple[ServerEntry, ...] = setting(
        "in place of `join`: servers to begin with, by their keys; one is enough", default=()
    )
    meta: dict[str, str] = setting("free metadata of this host; DNS shows it as TXT records", default={})
    tagged_addresses: dict[str, str] = setting(
        "more addresses of this host: lan_ipv4 and lan_ipv6 are used for A and AAAA", default={}, form=HOST
    )
    dns: DnsSettings = setting("names and how they are answered", default=DnsSettings())
    http: HttpSettings | None = setting(
        "Consul's HTTP API; without this table it has its default address if that is free, and the agent starts "
        "without it if not",
        default=None,
    )
    etcd: EtcdSettings = setting(
        "the API of etcd, version 3; it needs coordd[etcd], and its connections count among those of [http]",
        default=EtcdSettings(),
    )
    cache: CacheSettings = setting("views of what this host uses", default=CacheSettings())
    checks: CheckSettings = setting("what health checks may do", default=CheckSettings())
    containers: ContainerSettings = setting("services in containers", default=ContainerSettings())
    sync: SyncSettings = setting("how the catalog is kept up to date", default=SyncSettings())
    audit: AuditSettings = setting("the audit log of what is asked over HTTP and etcd's API", default=AuditSettings())

    def __post_init__(self) -> None:
        object.__setattr__(self, "data_dir", find_data(self.data_dir, AGENT))

    def conflicts(self) -> Iterator[tuple[str, str]]:
        if not self.servers and not self.join:
            yield "servers", "is empty: at least one [[servers]] table is needed, or names in `join`"
        if bool(self.join) != bool(self.cluster_key or self.secret_file):
            yield "cluster_key", "and join belong together: the names of the servers, and the key of their secret"
        checks = self.etcd.tls and self.http is not None and self.http.tls.client_ca_file is not None
        if self.etcd.users_dir is not None and not checks:
            yield "etcd.users_dir", "needs etcd.tls and http.tls.client_ca_file: else nobody checks the certificates"


# --- services.d -------------------------------------------------------------------------------------------------------


if TYPE_CHECKING:
    ServiceTable: TypeAlias = Any
else:
    ServiceTable = make_table(
        "ServiceTable",
        [
            *((field.name, field.kind, field.setting) for field in SERVICE if field.by_hand),
            (
                "checks",
                tuple[CheckTable, ...],
                Setting(
                    help="how the agent finds out whether it is well: one setting in each says of what kind it is; without any it "
                    "is well as long as its node is",
                    default=(),
                ),
            ),
        ],
        __doc__="[[services]]: one instance of a service on this host.",
    )


@table
class ServicesFile:
    """A file in `services_dir`."""

    services: tuple[ServiceTable, ...] = setting("services of this host", default=())
    checks: tuple[CheckTable, ...] = setting(
        "checks of the host itself, with the same settings; each needs an id; when one is critical, all services here"
        " are",
        default=(),
    )

    def conflicts(self) -> Iterator[tuple[str, str]]:
        for number, check in enumerate(self.checks):
            if not check.id:
                yield f"checks[{number}].id", "is missing: a check of the host itself needs one"
