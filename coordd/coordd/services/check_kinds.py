"""The kinds of health checks, and every setting of a check.

Everything else follows from these tables: what the agent accepts, the keys of service files, the
options of `coordctl services register`, what check definitions of Consul may contain, and the table
in docs/agents.md. `docs/dev/change.md` says how to add a kind.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias, get_type_hints

import msgspec

from coordd.errors import ConfigError
from coordd.messages.check import CheckSpec
from coordd.services.service import Field
from coordd.settings.config import HOST_PORT, Form, Setting, build, make_table, raised_by

LONGEST_MS = 366 * 24 * 3600 * 1000
MAX_RESULTS = 1_000
"""Most results in a row that may be required before a check changes its status."""
NODE_CHECK = "serfHealth"
"""The check by which the leader tells whether the agent of a node is alive."""
RESERVED_CHECKS = frozenset({NODE_CHECK})
CONFLICT_CHECK = "agentConflict"
"""A check of a node that two agents claim. It always passes, so that no service disappears."""
REFUSED_CHECK = "agentRefused"
"""A check of a node whose agent may not change some of its services in the catalog. It always
passes, too, and names no service, since others may read it."""
SCRIPTS_OFF = "Scripts are disabled on this agent; to enable, set checks.scripts in its configuration"
"""Output of a check that would run a program, on an agent that does not allow it."""
IN_CONTAINER = ("docker", "exec")
"""The first words of a script that runs in a container. Consul has a kind of its own for that."""
_CERTIFICATE = ("tls_skip_verify", "tls_server_name", "tls_ca_file")


def split_port(text: str) -> tuple[int, str]:
    """Split `5432` or `53/udp` into port and protocol. Raises: ValueError."""
    port, slash, protocol = text.partition("/")
    if not port.isascii() or not port.isdigit() or not 1 <= int(port) <= 65535:
        raise ValueError("has no port from 1 to 65535")
    if slash and protocol not in ("tcp", "udp"):
        raise ValueError("names another protocol than tcp and udp")
    return int(port), protocol or "tcp"


URL = Form(
    "a URL with http:// or https://", lambda text: None if re.match(r"https?://[^/\s]+", text) else "has another form"
)
_METHOD = Form(
    "an HTTP method such as GET or HEAD",
    lambda text: None if re.fullmatch(r"[A-Z-]{1,32}", text) else "has another form",
)
_FREE_ID = Form(
    "a text other than serfHealth", lambda text: "is the cluster's own check" if text in RESERVED_CHECKS else None
)
UNIT = Form(
    "a unit's name such as nginx.service",
    lambda text: None if re.fullmatch(r"[A-Za-z0-9:_.\\@][A-Za-z0-9:_.\\@-]*", text) else "has another form",
)
PORT = Form("a port such as 5432 or 53/udp", raised_by(split_port))
GRPC = Form("host:port or host:port/service", lambda text: HOST_PORT.find_fault(text.partition("/")[0]))
_ABSOLUTE = Form("an absolute path", lambda text: None if text.startswith("/") else "does not begin with /")
_TIME: Mapping[str, Any] = {"unit": "ms", "maximum": LONGEST_MS}


class Kind(NamedTuple):
    name: str
    """The type of the check in the catalog, and the name of the agent's function that runs it."""
    target: Field
    """The field that says what is checked. Setting it chooses this kind."""
    metavar: str
    """Placeholder for the value of that field in the help of `coordctl`."""
    result: str
    """Describes when the check passes, warns or is critical."""
    about_host: bool
    """Whether the check reveals which processes or files the host has. Then it can't be registered
    over HTTP, unless the agent's settings allow it. There is no default, so that no new kind
    forgets it."""
    limits: tuple[float, float] | None = None
    """For a figure in percent: the default limits above which the check warns and is critical."""
    options: tuple[str, ...] = ()
    """More fields that this kind reads, besides those that all checks have."""
    repeated: bool = True
    """Whether the check runs once in each interval."""
    files_only: bool = False
    """Accept the check only from files on the host. Clients that may register services could do
    harm with it."""

    @property
    def field(self) -> str:
        return self.target.name


_TYPES = get_type_hints(CheckSpec) | {"status": str}
_DEFAULTS: dict[str, Any] = {field.name: field.default for field in msgspec.structs.fields(CheckSpec)} | {"headers": {}}


def _field(name: str, consul: str, help: str, option: str = "", **facts: Any) -> Field:
    """Return a field of CheckSpec. `consul` is "" if Consul's definitions have none of this form."""
    return Field(name, _TYPES[name], Setting(help=help, default=_DEFAULTS[name], **facts), consul, option=option)


def _metric_kind(
    name: str, metavar: str, help: str, unit: str, warning: int, critical: int, *, about_host: bool, **facts: Any
) -> Kind:
    result = f"warns above {warning} % {unit}, critical above {critical} %"
    return Kind(
        name,
        _field(name, "", help, **facts),
        metavar,
        result,
        about_host=about_host,
        limits=(warning, critical),
        options=("warning_above", "critical_above"),
    )


KINDS: tuple[Kind, ...] = (
    Kind(
        "http",
        _field("http", "HTTP", "URL to ask", form=URL),
        "URL",
        "a status of 2xx passes, 429 warns, anything else is critical",
        about_host=False,
        options=("method", "headers", "body", "follow_redirects", *_CERTIFICATE),
    ),
    Kind(
        "tcp",
        _field("tcp", "TCP", "address that must accept a connection", form=HOST_PORT),
        "HOST:PORT",
        "passes if the connection is accepted, and with `tls` the certificate",
        about_host=False,
        options=("tls", *_CERTIFICATE),
    ),
    Kind(
        "udp",
        _field("udp", "UDP", "address that must not refuse a datagram", form=HOST_PORT),
        "HOST:PORT",
        "critical if the host refuses the port; silence passes",
        about_host=False,
        options=("body",),
    ),
    Kind(
        "grpc",
        _field(
            "grpc",
            "GRPC",
            "server that speaks the gRPC health protocol, and which of its services; all if none is named",
            form=GRPC,
        ),
        "HOST:PORT[/SERVICE]",
        "passes if the answer is SERVING",
        about_host=False,
        options=("tls", *_CERTIFICATE),
    ),
    Kind(
        "script",
        _field("script", "ScriptArgs", "program to run, with its arguments; see checks.scripts in agent.toml"),
        "COMMAND",
        "exit code 0 passes, 1 warns, any other is critical",
        about_host=False,
        files_only=True,
    ),
    Kind(
        "h2ping",
        _field("h2ping", "H2PING", "server that must answer a ping of HTTP/2", form=HOST_PORT),
        "HOST:PORT",
        "passes if the ping is answered",
        about_host=False,
        options=("tls", *_CERTIFICATE),
    ),
    Kind(
        "ttl",
        _field(
            "ttl_ms",
            "TTL",
            "the service reports at least this often; 0 for another kind of check",
            minimum=0,
            **_TIME,
        ),
        "DURATION",
        "what the service reports (`coordctl checks pass`); critical once it has been silent for this long",
        about_host=False,
        repeated=False,
    ),
    Kind(
        "alias",
        _field("alias", "AliasService", "id of another service that this one depends on"),
        "SERVICE",
        "the worst status among the checks of that service and its node",
        about_host=False,
        repeated=False,
        options=("alias_node",),
    ),
    Kind(
        "alias",
        _field("alias_node", "AliasNode", "node of that service, if it is not this one; alone: the node itself"),
        "NODE",
        "the worst status among the node's own checks",
        about_host=False,
        repeated=False,
    ),
    Kind(
        "systemd",
        _field("unit", "OSService", "unit of systemd that must be active", form=UNIT),
        "UNIT",
        "passes while the unit is active, also while it reloads",
        about_host=False,
    ),
    Kind(
        "process",
        _field("process", "", "name of a process that must run on this host"),
        "NAME",
        "passes while there is at least one",
        about_host=True,
    ),
    Kind(
        "listener",
        _field("listener", "", "port at which something on this host must listen; it is not connected to", form=PORT),
        "PORT[/udp]",
        "passes while the port is open",
        about_host=False,
    ),
    _metric_kind(
        "disk", "PATH", "path on the file system that must have space", "used", 85, 95, about_host=True, form=_ABSOLUTE
    ),
    _metric_kind("memory", "", "look at the memory that is in use on this host", "used", 90, 95, about_host=False),
    _metric_kind(
        "load", "", "look at this host's load over 5 minutes", "of its processors", 200, 500, about_host=False
    ),
)
"""If a definition of Consul sets several kinds, the first one in this order counts."""
ABOUT_HOST = (*(kind.field for kind in KINDS if kind.about_host), "tls_ca_file")
"""Fields whose checks reveal which processes and files a host has. Clients that may only register
services over HTTP must not learn that."""

_RESULTS: Mapping[str, Any] = {"unit": "results", "minimum": 0, "maximum": MAX_RESULTS}
_SHARED = (
    _field("id", "CheckID", "the check's id; service:<id of the service> if empty", "check-id", form=_FREE_ID),
    _field("name", "Name", "name shown to people", "check-name"),
    _field("interval_ms", "Interval", "time between two runs", minimum=100, **_TIME),
    _field("timeout_ms", "Timeout", "longest time that one run may take", "check-timeout", minimum=100, **_TIME),
    _field("success_before_passing", "SuccessBeforePassing", "successes in a row before it passes again", **_RESULTS),
    _field("failures_before_critical", "FailuresBeforeCritical", "failures in a row before it is critical", **_RESULTS),
    _field(
        "status",
        "Status",
        "status before the first result",
        "check-status",
        choices=("passing", "warning", "critical"),
    ),
    _field("notes", "Notes", "text for people", "check-notes"),
    _field(
        "failures_before_warning",
        "FailuresBeforeWarning",
        "failures in a row before a passing check warns; 0: it does not warn before it is critical",
        **_RESULTS,
    ),
    _field(
        "deregister_critical_service_after_ms",
        "DeregisterCriticalServiceAfter",
        "time after which the service is deregistered if this check stays critical, at least a minute; 0: never",
        minimum=0,
        **_TIME,
    ),
)
"""Settings that every check has."""

_LIMIT: Mapping[str, Any] = {"unit": "%", "minimum": 0, "maximum": 100_000}
_OPTIONS = (
    _field("warning_above", "", "above this it warns; 0 for the kind's own limit", **_LIMIT),
    _field("critical_above", "", "above this it is critical; 0 for the kind's own limit", **_LIMIT),
    _field("method", "Method", "method of the HTTP request", form=_METHOD),
    _field("headers", "Header", "headers of the HTTP request", "header"),
    _field("body", "Body", "body of the HTTP request, or the datagram for UDP"),
    _field("follow_redirects", "", "ask again where a redirect points to, at most 10 times"),
    _field("tls", "", "speak TLS"),
    _field("tls_skip_verify", "TLSSkipVerify", "accept any certificate"),
    _field("tls_server_name", "TLSServerName", "name that the certificate must have; the host's if empty"),
    _field("tls_ca_file", "", "file with the authorities to trust; the system's if empty", form=_ABSOLUTE),
)
"""Settings that only some kinds read."""
_ALWAYS_ACCEPTED = frozenset({"method", "headers", "body", "tls_skip_verify"})
"""Version 0.1 accepted these settings for every kind, so its files must still work."""
_ONE_KIND = "give exactly one of " + ", ".join(kind.field for kind in KINDS)

_ALL = {field.name: field for field in (*_SHARED, *(kind.target for kind in KINDS), *_OPTIONS)}
SETTINGS: Mapping[str, Field] = {name: _ALL[name] for name in CheckSpec.__struct_fields__}
"""All settings by name, in the order of the struct."""


def kinds_of(values: Callable[[str], object]) -> list[Kind]:
    """Return the kinds that these values choose. `values` returns the value of a field. A field
    that is an option of a chosen kind does not choose one itself."""
    given = [kind for kind in KINDS if values(kind.field)]
    return [kind for kind in given if all(kind.field not in other.options for other in given)]


def kind_of(spec: CheckSpec) -> Kind:
    """Return the kind of a check. Raises: ValueError if it has none or several."""
    kinds = kinds_of(partial(getattr, spec))
    if len(kinds) != 1:
        raise ValueError(_ONE_KIND)
    return kinds[0]


def without_unread(spec: CheckSpec) -> CheckSpec:
    """Return the check without options that its kind does not read. Consul accepts them for every
    kind."""
    read = kind_of(spec).options
    return msgspec.structs.replace(spec, **{one.name: one.setting.default for one in _OPTIONS if one.name not in read})


def limits_of(spec: CheckSpec) -> tuple[float, float]:
    """Return the percentages above which a check warns and is critical."""
    warning, critical = kind_of(spec).limits or (0.0, 0.0)
    return spec.warning_above or warning, spec.critical_above or critical


def _conflicts(table: Any) -> Iterator[tuple[str, str]]:
    given = kinds_of(partial(getattr, table))
    if len(given) != 1:
        yield KINDS[0].field, "is not the only kind of check: " + _ONE_KIND
        return
    for one in _OPTIONS:
        unread = one.name not in given[0].options and getattr(table, one.name) != one.setting.default
        if unread and one.name not in _ALWAYS_ACCEPTED:
            yield one.name, f"has no effect on a check of the kind {given[0].name}"


# --- as a table in a file ---------------------------------------------------------------------------------------------

if TYPE_CHECKING:
    CheckTable: TypeAlias = CheckSpec
else:
    CheckTable = make_table(
        "CheckTable",
        [(one.name, one.kind, one.setting) for one in SETTINGS.values()],
        __doc__="[[checks]] or [[services.checks]]: a CheckSpec in a file.",
        conflicts=_conflicts,
    )


def spec_of(table: CheckTable) -> CheckSpec:
    return CheckSpec(**{name: getattr(table, name) for name in SETTINGS})


def find_fault(spec: CheckSpec) -> str | None:
    """Return why a check can't be run, or None. It is judged like one in a file."""
    values = {name: getattr(spec, name) for name in SETTINGS}
    try:
        build(CheckTable, {k: list(v) if isinstance(v, tuple) else v for k, v in values.items()}, "")
    except ConfigError as error:
        return str(error).removeprefix(": ")
    return None
