"""Convert Consul's settings to those of a server and an agent, and report what becomes of each.
`settings.py` lists what each setting is called here. This module handles the few that depend on
each other, such as addresses and tokens."""

import re
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from coordd.settings.config import is_ip
from coordd_cli.consul.harmless import Usage
from coordd_cli.consul.settings import KEY_LIST_POLICY, SETTINGS, VERIFY_INCOMING, Adapted, Setting, setting_for
from coordd_cli.consul.watches import OTHER_INPUT, translate_watch

TAKEN, DIFFERS, MISSING = "taken over", "meant differently", "not there"
_FIRST_FREE_PORT = 1024
"""Binding a lower port requires root or CAP_NET_BIND_SERVICE."""
HTTP_PORT, DNS_PORT, RAFT_PORT, CLIENT_PORT = 8500, 8600, 8310, 8311
_ADDRESSES = re.compile(r"\{\{(?:(?!\{\{).)*?\}\}|\S+")
"""One of the addresses in a setting. A template among them may contain blanks."""
_TEMPLATE_WITH_PORT = re.compile(r"(\{\{.*\}\})(?::(\d+))?", re.DOTALL)
_OWN_ADDRESS = ("advertise_addr", "advertise_addr_ipv4", "advertise_addr_ipv6", "bind_addr")
_WAN_ADDRESS = ("advertise_addr_wan", "advertise_addr_wan_ipv4", "advertise_addr_wan_ipv6")
_WILDCARDS = ("0.0.0.0", "::", "[::]")  # noqa: S104  # they are read, and nothing listens there
_EMPTY = (None, "")
_AUTHORITIES = "client-ca.pem"
"""File for the certificates from Consul's `ca_path` directory."""
_CHECK_AUTHORITIES = "checks-ca.pem"
_AGENT_TLS = ("tls.internal_rpc.", "tls.defaults.", "")
"""Where Consul finds the files for `enable_agent_tls_for_checks`, in this order."""
_VERIFY_INCOMING_RPC = ("verify_incoming_rpc", *(f"{table}verify_incoming" for table in _AGENT_TLS))


class Remark(NamedTuple):
    """A row of the report: how one setting was converted."""

    part: str
    setting: str
    here: str = ""
    note: str = ""
    is_harmless: bool = False
    """Whether `coordctl setup` drops the setting, and the operator needs to do nothing about that."""
    is_adapted: bool = False
    """Whether the value had to be changed. Such a remark is never harmless."""

    def columns(self) -> dict[str, str]:
        """Return the columns of the report, which the flags are not."""
        return {"part": self.part, "setting": self.setting, "here": self.here, "note": self.note}


class HostFacts(NamedTuple):
    """Facts about this host that the conversion needs in addition to Consul's settings."""

    name: str
    find_address: Callable[[str], str]
    """Returns the IP address that a setting means. The setting may be an address, a template such
    as `{{ GetPrivateIP }}`, or empty. Raises: ValueError."""
    public_key: str = ""
    """Public key of this host's server, if it gets one."""
    servers: tuple[tuple[str, str], ...] = ()
    """Address and public key of each server that exists already."""
    read_directory: Callable[[str], str] = lambda folder: ""
    """Returns the concatenated contents of all files in a directory, or "" if there are none."""
    has_address: Callable[[str], bool] = lambda address: True
    render: Callable[[str], str] = lambda text: text
    """Returns a setting with its templates rendered. Templates that remain are passed to `find_address` one by one.
    Raises: ValueError."""


class Converted(NamedTuple):
    """The settings for this host, and the report on Consul's settings."""

    agent: dict[str, Any]
    server: dict[str, Any] | None
    """None if this host gets no server."""
    secrets: dict[str, str]
    """Contents of additional files, by name. Most hold a token."""
    service_token: str
    """Token for services whose definition has none. Empty if that is the agent's own."""
    remarks: list[Remark]
    lost_protections: tuple[str, ...] = ()
    """Protections that Consul had, and that the new files lack."""


class _Given:
    """Consul's settings by dotted names. Empty ones, which templates leave, count as missing."""

    def __init__(self, settings: Mapping[str, Any]) -> None:
        self._settings = settings

    def get(self, *names: str) -> Any:
        for name in names:
            value: Any = self._settings
            for part in name.split("."):
                value = value.get(part) if isinstance(value, Mapping) else None
            if value not in _EMPTY:
                return value
        return None

    def text(self, *names: str) -> str:
        value = self.get(*names)
        return "" if value is None else str(value)

    def first(self, *names: str) -> str:
        """Return the first of these names that is set, or ""."""
        return next((name for name in names if self.get(name) is not None), "")

    def names(self) -> Iterator[str]:
        """Yield the names of all settings that are set, divided as in `SETTINGS`."""
        yield from _names(self._settings, "")


def _names(settings: Mapping[str, Any], before: str) -> Iterator[str]:
    for key, value in settings.items():
        name = before + key
        if isinstance(value, Mapping) and _is_reported_by_field(name):
            yield from _names(value, name + ".")
        elif value not in _EMPTY:
            yield name


def _is_reported_by_field(table: str) -> bool:
    if (row := setting_for(table)) and row.is_harmless:
        return True
    return any(known.startswith(table + ".") for row in SETTINGS for known in row.names)


def convert(settings: Mapping[str, Any], host: HostFacts) -> Converted:
    """Convert Consul's settings for this host. Raises: ValueError if the host's address can't be
    found."""
    source = _Given(settings)
    files: dict[str, dict[str, Any]] = {"agent": {}, "server": {}}
    remarks = [remark for name in source.names() for remark in _take(name, source, files)]
    has_server = source.text("server").lower() == "true"
    secrets, service_token = _tokens(source, files["agent"])
    more: list[Remark] = []
    _complete_agent(source, host, files["agent"], secrets, more)
    if has_server:
        _complete_server(host, files)
        more += _shortened_name(host, files)
        more += _listen_behind_nat(source, host, files)
    else:
        remarks = [_without_server(remark) if remark.here.startswith("server.toml") else remark for remark in remarks]
    own = files["server"].get("client_advertise") or files["server"].get("client_address", "")
    for address, key in host.servers or [(own, host.public_key)]:
        if key:
            files["agent"].setdefault("servers", []).append({"address": address, "public_key": key})
    explained = {remark.setting for remark in more if not remark.here and not remark.note.startswith("dropped: ")}
    lost = list(_lost_protections(source, files["agent"]))
    protections = {name for names, _ in lost for name in names}
    remarks = [_rated(_checked(remark, source, files), source, files["agent"], protections) for remark in remarks]
    remarks = [remark for remark in remarks if remark.part != TAKEN or remark.setting not in explained] + more
    remarks.sort(key=lambda remark: (TAKEN, DIFFERS, MISSING).index(remark.part))
    server = files["server"] if has_server else None
    return Converted(files["agent"], server, secrets, service_token, remarks, tuple(text for _, text in lost))


def against_existing(remark: Remark, file: str, wanted: Mapping[str, Any], existing: Mapping[str, Any]) -> Remark:
    """Return the remark, or another one if its value is not in a file that the import left alone."""
    named, _, key = remark.here.partition(": ")
    if remark.part == MISSING or named != file or _Given(wanted).get(key) == _Given(existing).get(key):
        return remark
    return Remark(MISSING, remark.setting, note=f"not written: {file} exists already, and its `{key}` differs")


def _shortened_name(host: HostFacts, files: Mapping[str, dict[str, Any]]) -> Iterator[Remark]:
    node, server = files["agent"].get("node") or host.name, files["server"]["name"]
    if node != server:
        note = f"the server is named {server}, also in /v1/operator/raft/configuration; the node stays {node}"
        yield Remark(DIFFERS, "node_name", "server.toml: name", note, is_harmless=True)


def _listen_behind_nat(given: _Given, host: HostFacts, files: Mapping[str, dict[str, Any]]) -> list[Remark]:
    """Let the server listen on all addresses if Consul only advertises its address, and the host lacks it."""
    address, setting, server = files["agent"]["address"], given.first(*_OWN_ADDRESS), files["server"]
    if not setting or given.text(setting) == given.text("bind_addr") or host.has_address(address):
        return []
    for name, port in (("raft", RAFT_PORT), ("client", CLIENT_PORT)):
        server[f"{name}_advertise"] = server[f"{name}_address"]
        server[f"{name}_address"] = joined("::" if ":" in address else "0.0.0.0", port)  # noqa: S104
    note = f"this host lacks the address {address}, so the server advertises it and listens on all addresses"
    return [Remark(DIFFERS, setting, "server.toml: raft_advertise", note)]


def _rated(remark: Remark, given: _Given, agent: Mapping[str, Any], protections: Container[str]) -> Remark:
    """Return the remark with `is_harmless`. `protections` has the settings whose protection is lost."""
    is_dropped = remark.part == MISSING or remark.here.startswith("server.toml")  # the setup writes its own server.toml
    row = setting_for(remark.setting)
    if row is None or not is_dropped or remark.is_adapted or remark.setting in protections:
        return remark
    tls, datacenter = agent["http"].get("tls", {}), given.text("datacenter").lower() or "dc1"
    usage = Usage(
        given.get(remark.setting),
        is_server=_is_on(given, "server"),
        is_primary=given.text("primary_datacenter", "acl_datacenter").lower() in ("", datacenter),
        has_https=bool(tls),
        has_certificate="cert_file" in tls,
    )
    return remark._replace(is_harmless=row.is_harmless or row.harmless_if(usage))


def _lost_protections(given: _Given, agent: Mapping[str, Any]) -> Iterator[tuple[list[str], str]]:
    """Yield the settings of each protection that the new files lack, and a description of the loss."""
    tls = agent["http"].get("tls")
    overridden = next((name for name in VERIFY_INCOMING if _is_set(given, name)), "")
    if tls and overridden and "client_ca_file" not in tls:
        warning = (
            f"HTTPS will accept clients without a certificate: {given.first(*VERIFY_INCOMING)} overrides {overridden},"
            " as in Consul 1.12 and later. Older versions require a certificate if either is true; to require one,"
            f" set {given.first(*VERIFY_INCOMING)} to true in Consul's files"
        )
        yield [name for name in VERIFY_INCOMING if _is_set(given, name)], warning
    if _is_set(given, *(names := ["acl.enable_key_list_policy", "acl_enable_key_list_policy"])):
        yield names, f"enable_key_list_policy is dropped, so {KEY_LIST_POLICY}"
    for name in ("http_config.allow_write_http_from", "http_config.block_endpoints"):
        if given.get(name):
            advice = "use access control, a firewall or a proxy"
            yield ["http_config"], f"{name} is dropped, so the HTTP API accepts those requests: {advice}"
    verifying = [name for name in _VERIFY_INCOMING_RPC if _is_set(given, name)]
    if verifying and _is_on(given, "server") and not _is_set(given, "acl.enabled", "acl_datacenter"):
        warning = (
            f"port {CLIENT_PORT} requires no client certificate, so any host that knows the server's public key may do"
            " everything: enable access control, or restrict the port with a firewall"
        )
        yield verifying, warning


def _without_server(remark: Remark) -> Remark:
    return Remark(MISSING, remark.setting, note=f"this host has no server ({remark.here})")


def _take(name: str, given: _Given, files: Mapping[str, dict[str, Any]]) -> Iterator[Remark]:
    """Convert one setting, add it to its file, and yield its report rows."""
    row = setting_for(name)
    if row is None:
        yield Remark(MISSING, name, note="unknown to the import, and dropped: check whether you depend on it")
        return
    if name == "watches":
        yield from (remark for item in enumerate(given.get(name)) for remark in _watch_remarks(*item))
        return
    if winner := _overriding(name, row, given):
        yield Remark(MISSING, name, note=f"dropped: {winner} is used instead")
        return
    file, _, key = row.here.partition(".")
    here, note = f"{file}.toml: {key}" if file else "", row.note
    is_adapted = False
    if row.convert is not None:
        try:
            value = row.convert(given.get(*row.names))
        except (ValueError, TypeError, AttributeError, ArithmeticError) as error:
            yield Remark(MISSING, name, here, f"its value can't be imported: {error}")
            return
        if isinstance(value, Adapted):
            value, note, is_adapted = value.value, f"{value.value} here: {value.reason}", True
        put(files[file], key, value)
    yield Remark(DIFFERS if here and note else TAKEN if here else MISSING, name, here, note, is_adapted=is_adapted)


def _overriding(name: str, row: Setting, given: _Given) -> str:
    """Return the setting whose different value is imported instead of this one's, or ""."""
    is_single_value = row.convert is not None or row.here.endswith("_file")
    rivals = next((names for names in (_OWN_ADDRESS, _WAN_ADDRESS) if name in names), None)
    for rival in rivals or (row.names if is_single_value else ()):
        if given.get(rival) is not None:
            return rival if given.get(rival) != given.get(name) else ""
    return ""


def put(table: dict[str, Any], key: str, value: Any) -> None:
    outer, _, inner = key.partition(".")
    if inner:
        put(table.setdefault(outer, {}), inner, value)
    else:
        table[outer] = value


def _watch_remarks(number: int, given: Any) -> Iterator[Remark]:
    watch = translate_watch(given)
    yield Remark(MISSING, "watches", note=watch.replacement)
    if watch.has_command:
        yield Remark(MISSING, f"watches[{number}]", note=OTHER_INPUT)
    for field, advice in watch.dropped:
        yield Remark(MISSING, f"watches[{number}].{field}", note=f"dropped: {advice}")


def _checked(remark: Remark, given: _Given, files: Mapping[str, dict[str, Any]]) -> Remark:
    """Return the remark with a key that its setting was written to, or with no key if there is none."""
    if remark.part == MISSING:
        return remark
    file, _, key = remark.here.partition(".toml: ")
    for used in _candidate_keys(remark.setting, key, given):
        if _Given(files[file]).get(used) is not None:
            return remark if used == key else remark._replace(here=f"{file}.toml: {used}")
    if given.text(remark.setting).lower() in ("false", "0", "-1"):
        return Remark(TAKEN, remark.setting, note="it is off, which needs no setting here")
    advice = f" ({remark.note})" if remark.note else ""
    return Remark(MISSING, remark.setting, note=f"dropped: with the other settings, {remark.here} is not used{advice}")


def _candidate_keys(setting: str, key: str, given: _Given) -> list[str]:
    """Return the keys that take this setting's value if they are written. `key` is that of its row."""
    if setting == "client_addr":
        listeners = {"http": "http.address", "dns": "dns.address", "https": "http.tls.address"}
        return [address for name, address in listeners.items() if given.get(f"addresses.{name}") is None]
    if setting == "enable_agent_tls_for_checks":
        return [key, "checks.tls_ca_file"]
    if setting.endswith("ca_path") and given.get("tls.https.ca_file", "tls.defaults.ca_file", "ca_file"):
        return []
    return [key, _used_by_checks(setting, given)]


def _used_by_checks(setting: str, given: _Given) -> str:
    """Return the key of [checks] that takes this setting's value if checks use the agent's TLS, or ""."""
    name = setting.rpartition(".")[2]
    first = given.first(*(table + name for table in _AGENT_TLS))
    return f"checks.tls_{name.replace('ca_path', 'ca_file')}" if first == setting else ""


# --- settings that are decided together -----------------------------------------------------------------------------------


def _complete_agent(
    given: _Given, host: HostFacts, agent: dict[str, Any], files: dict[str, str], remarks: list[Remark]
) -> None:
    def find(text: str, setting: str) -> str:
        try:
            return host.find_address(text)
        except ValueError as error:
            remarks.append(Remark(MISSING, setting, note=f"{text} can't be imported: {error}"))
            return ""

    own = given.text(*_OWN_ADDRESS)
    if own in _WILDCARDS and own == given.text("bind_addr"):
        own = ""
    agent["address"] = find(own, given.first(*_OWN_ADDRESS)) or host.find_address("")
    if wide := given.text(*_WAN_ADDRESS):
        agent.setdefault("tagged_addresses", {})["wan"] = find(wide, given.first(*_WAN_ADDRESS)) or agent["address"]
    dns = agent.setdefault("dns", {})
    dns.setdefault("domain", "consul")
    dns.setdefault("alt_domain", "coord")
    dns["nxdomain_above_names"] = [dns["domain"]]
    if "recursors" in dns:
        dns["recursors"] = [address for text in dns["recursors"] if (address := _recursor(text, find))]
    _set_listeners(given, host, agent, find, remarks)
    if agent.get("http", {}).get("tls"):
        _tls(given, host, agent["http"]["tls"], files)
    if checks := _checks(given, host, files):
        agent["checks"] = checks
    remarks.extend(_audit(given, agent))
    agent["services_dir"] = "services.d"


def _set_listeners(
    given: _Given, host: HostFacts, agent: dict[str, Any], find: Callable[[str, str], str], remarks: list[Remark]
) -> None:
    """Set the addresses of HTTP, DNS and HTTPS. `find` takes an address or template, and the setting that has it."""
    for name, port, key in (("http", HTTP_PORT, "http"), ("dns", DNS_PORT, "dns"), ("https", -1, "http.tls")):
        setting, addresses = _listener_addresses(name, given, host)
        hosts = [address for address in addresses if not address.startswith("unix:")]
        chosen = given.get(f"ports.{name}")
        number = port if chosen is None else int(chosen)  # 0 is off, as -1 is
        here = f"agent.toml: {key}.address"
        if number > 0 and hosts:
            first, *others = _listening([find(host, setting) or "127.0.0.1" for host in hosts], number)
            put(agent, f"{key}.address", first)
            if others:
                put(agent, f"{key}.more_addresses", others)
            for socket in [address for address in addresses if address not in hosts]:
                remarks.append(Remark(MISSING, f"addresses.{name}", note=f"dropped: {socket}; only TCP is supported"))
            if number < _FIRST_FREE_PORT:
                note = "the unit may not listen there yet: docs/dns.md says what it needs (CAP_NET_BIND_SERVICE)"
                remarks.append(Remark(DIFFERS, f"ports.{name}", here, note))
        elif name == "dns":
            remarks.append(Remark(DIFFERS, "ports.dns", note="DNS is always answered, by default at 127.0.0.1:8600"))
        elif name == "http":
            put(agent, "http.address", "")
            if number > 0:
                note = "off: Consul's API has no socket here; coordctl connects to `local_socket`"
                remarks.append(Remark(DIFFERS, "addresses.http", here, note))
    open_to = [agent["http"]["address"], *agent["http"].get("more_addresses", ())]
    if any(address and not address.startswith(("127.", "[::1]")) for address in open_to):
        note = "add the names that other hosts use for this one to `http.hosts`, such as consul.example.com"
        remarks.append(Remark(DIFFERS, "addresses.http", "agent.toml: http.address", note))


def _listener_addresses(listener: str, given: _Given, host: HostFacts) -> tuple[str, list[str]]:
    """Return the setting that applies to a listener, and its addresses. Consul renders a setting whole, splits it at
    white space, and uses `client_addr` if that leaves none."""
    names = f"addresses.{listener}", "client_addr"
    with suppress(ValueError):
        for name in names:
            if addresses := _ADDRESSES.findall(host.render(given.text(name))):
                return name, addresses
    setting = given.first(*names)  # `find_address` reports each template that fails, and the other addresses remain
    return setting, _ADDRESSES.findall(given.text(setting)) or ["127.0.0.1"]


def _recursor(text: str, find: Callable[[str, str], str]) -> str:
    """Return a recursor's address with its template resolved, or "" if that fails."""
    if (template := _TEMPLATE_WITH_PORT.fullmatch(text.strip())) is None:
        return text
    address = find(template[1], "recursors")
    return joined(address, int(template[2])) if address and template[2] else address


def _audit(given: _Given, agent: dict[str, Any]) -> list[Remark]:
    """Import the path of the first audit sink, and return a remark for each other field."""
    sinks = given.get("audit.sink") or {}
    fields = [(name, field) for name, sink in sinks.items() if isinstance(sink, Mapping) for field in sink]
    used = next(((name, field) for name, field in fields if field == "path"), None)
    if used is not None:
        agent["audit"] = {"file": str(sinks[used[0]]["path"])}
    dropped = [f"sink.{name}.{field}" for name, field in fields if (name, field) != used]
    if isinstance(audit := given.get("audit"), Mapping):
        dropped += [
            name for name in audit if name != "sink" and not (name == "enabled" and _is_on(given, "audit.enabled"))
        ]
    return [Remark(MISSING, f"audit.{name}", note="dropped: only the first `path` is imported") for name in dropped]


def _listening(addresses: list[str], port: int) -> list[str]:
    """Return the addresses to listen at, or only the one that includes all, such as 0.0.0.0."""
    every = [address for address in addresses if address in ("0.0.0.0", "::")]  # noqa: S104  # what Consul's settings say
    return [joined(address, port) for address in dict.fromkeys(every[:1] or addresses)]


def _is_on(given: _Given, *names: str) -> bool:
    return given.text(*names).lower() == "true"


def _is_set(given: _Given, *names: str) -> bool:
    """Return whether a protection is on. Consul also reads 1 and "t" as true."""
    return given.text(*names).lower() not in ("", "false", "f", "0")


def _tls(given: _Given, host: HostFacts, tls: dict[str, Any], files: dict[str, str]) -> None:
    def of(name: str) -> str:
        return given.text(f"tls.https.{name}", f"tls.defaults.{name}", name)

    tls |= {name: of(name) for name in ("cert_file", "key_file") if of(name)}
    if _is_set(given, *VERIFY_INCOMING):
        tls["client_ca_file"] = of("ca_file") or _AUTHORITIES  # without one nobody gets in, as with Consul
        if not of("ca_file") and (certificates := host.read_directory(of("ca_path"))):
            files[_AUTHORITIES] = certificates


def _checks(given: _Given, host: HostFacts, files: dict[str, str]) -> dict[str, str]:
    def of(name: str) -> str:
        return given.text(*(table + name for table in _AGENT_TLS))

    checks = {}
    if _is_on(given, "enable_script_checks"):
        checks["scripts"] = "all"
    elif _is_on(given, "enable_local_script_checks"):
        checks["scripts"] = "files"
    if not _is_on(given, "enable_agent_tls_for_checks"):
        return checks
    if of("cert_file") and of("key_file"):
        checks |= {"tls_cert_file": of("cert_file"), "tls_key_file": of("key_file")}
    if of("ca_file"):
        checks["tls_ca_file"] = of("ca_file")
    elif of("ca_path"):
        checks["tls_ca_file"] = _CHECK_AUTHORITIES
        if certificates := host.read_directory(of("ca_path")):
            files[_CHECK_AUTHORITIES] = certificates
    return checks


def _tokens(given: _Given, agent: dict[str, Any]) -> tuple[dict[str, str], str]:
    """Return the texts of the token files, and the token for services without one. Consul's agent
    has one each for its node, for services from files, and for DNS."""
    default = given.text("acl.tokens.default", "acl_token")
    own = given.text("acl.tokens.agent", "acl_agent_token") or default
    secrets = {}
    if own:
        secrets["agent.token"] = own
        put(agent, "token_file", "agent.token")
    if own or given.text("acl.tokens.dns"):
        secrets["dns.token"] = given.text("acl.tokens.dns") or default
        put(agent, "dns.token_file", "dns.token")
    if default:
        secrets["http.token"] = default
        put(agent, "http.token_file", "http.token")
    services = given.text("acl.tokens.config_file_service_registration") or default
    return secrets, services if services != own else ""


def _complete_server(host: HostFacts, files: Mapping[str, dict[str, Any]]) -> None:
    agent, server = files["agent"], files["server"]
    address = agent["address"]
    server |= {
        "name": str(agent.get("node") or host.name).partition(".")[0],
        "cluster_name": agent["dns"].get("datacenter", "dc1"),
        "data_dir": "/var/lib/coordd",
        "key_file": "server.key",
        "raft_address": joined(address, RAFT_PORT),
        "client_address": joined(address, CLIENT_PORT),
    }
    if host.servers:
        first, key = host.servers[0]
        server["join"] = {"address": first, "public_key": key}
        return
    own = {name: server[name] for name in ("name", "raft_address", "client_address")}
    server["servers"] = [{**own, "public_key": host.public_key}]


def joined(address: str, port: int) -> str:
    return f"[{address}]:{port}" if is_ip(address) and ":" in address else f"{address}:{port}"
