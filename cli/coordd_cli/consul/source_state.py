"""Read the state of Consul's servers over HTTP. `snapshot_file.py` reads the same from a file.

Keys become `Key`. Everything else stays a dict with the field names of Consul's API, which its
snapshots use too.
"""

import base64
import http.client
import json
import ssl
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from urllib.parse import quote, urlsplit

from coordd import limits
from coordd.backoff import MAX_RETRY_S, MIN_RETRY_S, Backoff
from coordd.client.http_client import Tls
from coordd.errors import ConfigError, CoorddError, TransportError
from coordd.limits.nesting import LimitError, check_json
from coordd.limits.reader import TooLargeError, read_stream
from coordd.services.check_kinds import NODE_CHECK
from coordd_cli.core.exits import ConsulDeniedError

Document = dict[str, Any]
"""An object of Consul's API."""
HIDDEN = "<hidden>"
SERVERS_PROBE, UNKNOWN_TOKEN = "operator/raft/configuration", "ACL not found"
"""A request that only Consul's servers authorize, and their answer to a random token if they enforce ACLs."""
_HTTP_TIMEOUT_S = 60
_FORBIDDEN, _NO_ACL, _NOT_FOUND, _MOVED = 403, 401, 404, 301
_REPLACEMENT, _INVALID_BYTE = "\ufffd", "\udcff"
_CERTIFICATE_ALERTS = (
    "SSLV3_ALERT_BAD_CERTIFICATE",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED",
    "SSLV3_ALERT_HANDSHAKE_FAILURE",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED",
    "TLSV1_ALERT_UNKNOWN_CA",
)
"""OpenSSL's names for a server's response to a missing or invalid client certificate."""
_SUDO_ADVICE = "sudo drops variables, so set them after it: sudo NAME=VALUE coordctl ..."


class Key(NamedTuple):
    name: str
    """Bytes that are not UTF-8 are surrogates, as with the error handler `surrogateescape`."""
    value: bytes
    flags: int


@dataclass
class OldState:
    datacenter: str = ""
    keys: list[Key] = field(default_factory=list)
    has_acl: bool = False
    acl_default: str = ""
    """`allow` or `deny`, or "" if it is not known."""
    policies: list[Document] = field(default_factory=list)
    roles: list[Document] = field(default_factory=list)
    tokens: list[Document] = field(default_factory=list)
    queries: list[Document] = field(default_factory=list)
    nodes: list[Document] = field(default_factory=list)
    """Nodes without an agent, with `Services` and `Checks`. Agents register their own."""
    registered: dict[str, str] = field(default_factory=dict)
    """Names of the contacted agent's services, by id. A snapshot file does not contain them."""
    left: dict[str, int] = field(default_factory=dict)
    """Number of objects of each kind that are not imported."""
    agent_checks: list[Document] = field(default_factory=list)
    """Checks of the nodes with an agent, including maintenance, but without `serfHealth`."""
    agent_services: dict[str, dict[str, str]] = field(default_factory=dict)
    """Like `registered`, for each node with an agent. Only a snapshot file has them."""
    sessions: dict[str, Document] = field(default_factory=dict)
    held_keys: dict[str, str] = field(default_factory=dict)
    """Id of the session that holds each locked key."""
    has_key_list_policy: bool = False
    autopilot: Document | None = field(default_factory=dict, compare=False)
    """Autopilot's settings, or None if they can't be read."""
    is_from_client: bool = field(default=False, compare=False)
    """Whether a Consul client was read. Its ACL settings may differ from those of the servers."""
    has_hidden_acl: bool = False
    """Whether the servers enforce ACLs, which that client has disabled and therefore does not list."""
    agent_tags: dict[str, dict[str, list[str]]] = field(default_factory=dict, compare=False)
    """The tags of agents' services, by node and id. Over HTTP, only the contacted agent's are read, with an empty name."""

    def add_key(self, key: Key, record: Document) -> None:
        self.keys.append(key)
        if session := record.get("Session"):
            self.held_keys[key.name] = session


class ConsulApi:
    """One connection to Consul's HTTP API."""

    def __init__(
        self, address: str, token: str, tls: Tls, *, stale: bool = False, timeout_s: float = _HTTP_TIMEOUT_S
    ) -> None:
        """Prepare a connection for the first request. With `stale`, reads need no leader. A request
        fails if Consul is silent for `timeout_s`, or if its rate limit refuses the request for that long.
        Raises: ConfigError for a faulty address."""
        split = urlsplit(address if "://" in address else f"http://{address}")
        if split.scheme not in ("http", "https") or not split.hostname:
            raise ConfigError(
                f"{address!r} is not a valid address of Consul's HTTP API: expected a URL such as http://127.0.0.1:8500"
            )
        self._address = f"{split.scheme}://{split.netloc}"
        self._path = split.path.rstrip("/")
        self._stale = stale
        self._timeout_s = timeout_s
        self._headers = {"X-Consul-Token": token} if token else {}
        self._connection = (
            http.client.HTTPSConnection(split.netloc, timeout=timeout_s, context=tls.context())
            if split.scheme == "https"
            else http.client.HTTPConnection(split.netloc, timeout=timeout_s)
        )

    def close(self) -> None:
        self._connection.close()

    def send(self, method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        """Return the status and the body of the response. A request that gets 429 has had no effect,
        and is retried. Raises: TransportError."""
        deadline, backoff = time.monotonic() + self._timeout_s, Backoff(MIN_RETRY_S, MAX_RETRY_S)
        while (response := self._send_once(method, path, body))[0] == http.client.TOO_MANY_REQUESTS:
            if (left_s := deadline - time.monotonic()) <= 0:
                raise TransportError(
                    f"the rate limit of Consul at {self._address} has refused /v1/{path} for {self._timeout_s:g} s"
                    " (status 429): reduce Consul's load, or raise its `limits`, such as limits.rpc_rate"
                )
            self._connection.close()  # Consul drops a connection that exceeds its limit for each client
            time.sleep(min(backoff.next_with_jitter(), left_s))
        return response

    def _send_once(self, method: str, path: str, body: bytes | None) -> tuple[int, bytes]:
        stale = f"{'&' if '?' in path else '?'}stale" if self._stale else ""
        try:
            self._connection.request(method, f"{self._path}/v1/{path}{stale}", body, self._headers)
            with self._connection.getresponse() as reply:
                content = read_stream(reply, limits.CONSUL_RESPONSE, path)
            if reply.length:
                raise http.client.IncompleteRead(content, reply.length)
            check_json(content, limits.CONSUL_RESPONSE)
        except (TooLargeError, LimitError) as error:
            raise TransportError(f"{self._address}/v1/{path} can't be read: {error}") from error
        except (OSError, http.client.HTTPException) as error:
            raise TransportError(
                f"Consul can't be reached at {self._address}: {error}{self._tls_advice(error)}"
            ) from error
        return reply.status, content

    def _tls_advice(self, error: Exception) -> str:
        """Return the advice to append to an error that a certificate may have caused, or ""."""
        if isinstance(error, ssl.SSLCertVerificationError):
            return f"; CONSUL_CACERT must name the certificate of Consul's CA; {_SUDO_ADVICE}"
        # With TLS 1.3, the connection may be reset before the client has read the server's alert.
        is_dropped = isinstance(error, ssl.SSLEOFError | ConnectionResetError | BrokenPipeError)
        is_rejected = getattr(error, "reason", None) in _CERTIFICATE_ALERTS
        if self._address.startswith("https:") and (is_dropped or is_rejected):
            return (
                "; if Consul requires a client certificate, CONSUL_CLIENT_CERT and CONSUL_CLIENT_KEY must name one"
                f" that it accepts, and CONSUL_CACERT the certificate of its CA; {_SUDO_ADVICE}"
            )
        return ""

    def get(self, path: str, absent: Iterable[int] = (_NOT_FOUND,), *, is_listed: bool = False) -> Any:
        """Return the JSON at this path, or None for a status in `absent`. `is_listed` marks a token or
        policy that may have been deleted since it was listed. Raises: CoorddError."""
        status, content = self.send("GET", path)
        if status in absent:
            return None
        text = content[:200].decode(errors="replace").strip()
        if status == _FORBIDDEN:
            if is_listed and text.endswith(UNKNOWN_TOKEN):  # if the caller's token is gone, a later request fails
                return None
            raise ConsulDeniedError(f"Consul at {self._address} refuses /v1/{path}: {text}; use a management token")
        try:
            if status == http.client.OK:
                return json.loads(content)
        except ValueError, RecursionError:
            text = "no JSON"
        hint = "" if status == http.client.INTERNAL_SERVER_ERROR else ": is it Consul?"  # 500 in an outage
        raise TransportError(f"{self._address}/v1/{path} answered {status} {text}{hint}")


def from_http(address: str, token: str, tls: Tls) -> OldState:
    """Read the state from a running Consul. Raises: CoorddError."""
    with connected(address, token, tls) as consul:
        return read_state(consul)


@contextmanager
def connected(
    address: str, token: str, tls: Tls, *, stale: bool = False, timeout_s: float = _HTTP_TIMEOUT_S
) -> Iterator[ConsulApi]:
    """Yield a connection. A response of an unexpected shape makes the block raise TransportError."""
    with closing(ConsulApi(address, token, tls, stale=stale, timeout_s=timeout_s)) as consul:
        try:
            yield consul
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise TransportError(f"unexpected response from {address} ({error!r:.200}): is it Consul?") from error


def probe_servers(address: str, token: str, tls: Tls) -> str:
    """Send a request that only the servers authorize, and that needs `operator:read`. Return its
    error message, or "" if it succeeds."""
    with closing(ConsulApi(address, token, tls)) as consul:
        try:
            consul.get(SERVERS_PROBE, absent=())
        except CoorddError as error:
            return str(error)
    return ""


def read_state(consul: ConsulApi, *, with_autopilot: bool = True) -> OldState:
    """Read the state. Autopilot's settings need a leader. Raises: CoorddError."""
    about = consul.get("agent/self")
    state = OldState(str(about["Config"]["Datacenter"]), is_from_client=about["Config"].get("Server") is False)
    for pair in consul.get("kv/?recurse") or []:
        state.add_key(Key(_key_name(consul, pair), base64.b64decode(pair["Value"] or ""), pair["Flags"]), pair)
    without_acl = () if _deep(about, "DebugConfig", "ACLsEnabled") else (_NO_ACL, _NOT_FOUND)
    if (policies := consul.get("acl/policies", without_acl)) is not None:
        _read_acl(consul, policies, state)
        state.acl_default = str(_deep(about, "DebugConfig", "ACLResolverSettings", "ACLDefaultPolicy") or "")
        state.acl_default = state.acl_default or str(_deep(about, "DebugConfig", "ACLDefaultPolicy") or "")
        state.has_key_list_policy = bool(_deep(about, "DebugConfig", "ACLEnableKeyListPolicy"))
    state.queries = consul.get("query") or []
    state.sessions = {session["ID"]: session for session in consul.get("session/list") or []}
    state.left["sessions"] = len(state.sessions)
    services = consul.get("agent/services").items()
    state.registered = {
        name: service["Service"] for name, service in services if not service.get("Kind")
    }  # without proxies of the service mesh
    state.agent_tags[""] = {name: service.get("Tags") or [] for name, service in services}
    checks = consul.get("health/state/any")
    with_agent = {check["Node"] for check in checks if check["CheckID"] == NODE_CHECK}
    state.agent_checks = [check for check in checks if check["Node"] in with_agent and check["CheckID"] != NODE_CHECK]
    state.nodes = [read_node(consul, node) for node in consul.get("catalog/nodes") if node["Node"] not in with_agent]
    if not with_autopilot:
        return state
    try:
        state.autopilot = dict(consul.get("operator/autopilot/configuration") or {})
    except CoorddError:  # only the report needs the settings, so they must not fail the import
        state.autopilot = None
    return state


def read_node(consul: ConsulApi, node: Document) -> Document:
    """Return a listed node with its services and checks."""
    name = quote(node["Node"], safe="")
    services = list(((consul.get(f"catalog/node/{name}") or {}).get("Services") or {}).values())
    checks = consul.get(f"health/node/{name}") or []
    return {**node, "NodeMeta": node.get("Meta"), "Services": services, "Checks": checks}


def _key_name(consul: ConsulApi, pair: Document) -> str:
    """Return a key's name. Consul's JSON has U+FFFD for each byte that is not UTF-8, so a name with
    that character is real only if it finds the same key."""
    name: str = pair["Key"]
    if _REPLACEMENT not in name:
        return name
    named = consul.get(f"kv/{quote(name)}", (_NOT_FOUND, _MOVED)) or []
    is_real = any(each["CreateIndex"] == pair["CreateIndex"] for each in named)
    return name if is_real else name.replace(_REPLACEMENT, _INVALID_BYTE)


def _read_token(consul: ConsulApi, listed: Document) -> Any:
    """Return a listed token with its secret, or None if it has expired or been deleted since."""
    if not listed["AccessorID"]:  # a new legacy token, which can't be requested yet
        return {"AccessorID": "", "SecretID": HIDDEN, "Description": listed["Description"]}
    return consul.get(f"acl/token/{listed['AccessorID']}", is_listed=True)


def _read_acl(consul: ConsulApi, policies: Iterable[Mapping[str, Any]], state: OldState) -> None:
    """Read policies, roles and tokens, one by one: Consul's lists lack rules and secrets."""
    state.has_acl = True
    state.policies = [
        policy for listed in policies if (policy := consul.get(f"acl/policy/{listed['ID']}", is_listed=True))
    ]
    state.roles = consul.get("acl/roles") or []
    state.tokens = [token for listed in consul.get("acl/tokens") if (token := _read_token(consul, listed))]
    state.left["auth methods"] = len(consul.get("acl/auth-methods") or [])
    state.left["binding rules"] = len(consul.get("acl/binding-rules") or [])


def _deep(document: Any, *names: str) -> Any:
    for name in names:
        document = document.get(name) if isinstance(document, Mapping) else None
    return document
