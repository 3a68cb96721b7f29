"""Reads and changes this host's Consul for a migration: its process, its unit, its saved records and its API."""

import json
import os
import pwd
import re
import socket
import time
import uuid
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import psutil
from msgspec.structs import replace

from coordd import limits
from coordd.errors import ConfigError, ConflictError, CoorddError, NoLeaderError
from coordd.limits.reader import read_file
from coordd.messages.durations import parse_duration
from coordd.processes.file_access import exists, is_directory, is_file
from coordd.settings.config import read_text
from coordd.settings.formats import split_host_port
from coordd_cli.consul.config_files import ConsulConfig, read_directories
from coordd_cli.consul.conversion import Converted, convert
from coordd_cli.consul.flags import read_flags
from coordd_cli.consul.output_files import CONSUL_UNIT, drop_in_lines, drop_in_path
from coordd_cli.consul.source_state import SERVERS_PROBE, UNKNOWN_TOKEN, ConsulApi, connected
from coordd_cli.consul.this_host import this_host
from coordd_cli.core.connect import tls_of
from coordd_cli.core.layout import File
from coordd_cli.host.validate import run_as
from coordd_cli.setup import cluster, host, plan
from coordd_cli.setup.behaviour import Observed
from coordd_cli.setup.migration import MigrationRecord, Process
from coordd_cli.setup.run import FOR_DAEMONS_S, NotYetError, Run

_MIN_VERSION = (1, 8)
_PROBE_S = 3.0
_MAX_TOKENS = 256
_REJOIN_AGE_MAX = "168h"
"""Consul's default since 1.15.3."""
_BY_HAND = "see `Migrate by hand` in reference/consul-migration.md"
_TOKEN_SETTINGS = ("acl", "acl_token", "acl_agent_token")


class Consul(NamedTuple):
    """This host's Consul agent, and what its settings become."""

    process: Process
    config: ConsulConfig
    converted: Converted

    @property
    def data_dir(self) -> Path:
        return Path(self.process.directory, str(self.config.settings.get("data_dir")))

    @property
    def node(self) -> str:
        return str(self.converted.agent["node"])

    @property
    def url(self) -> str:
        """Return the address of Consul's API. Raises: ConfigError."""
        http = self.converted.agent["http"]
        for scheme, table in (("http", http), ("https", http.get("tls", {}))):
            if table.get("address"):
                addresses = (table["address"], *table.get("more_addresses", ()))
                # A certificate from `consul tls cert create` has only this address.
                address = next((each for each in addresses if each.startswith("127.0.0.1:")), addresses[0])
                return f"{scheme}://{plan.local_address({}, '', address)}"
        raise ConfigError("Consul's HTTP API has no TCP port on this host: set `ports.http`, and restart Consul")

    def connect(self, run: Run, token: str, *, stale: bool = False) -> AbstractContextManager[ConsulApi]:
        """HTTPS uses the variables of the `consul` command, such as CONSUL_CACERT."""
        return connected(self.url, token, tls_of(run.call.settings), stale=stale)


class Remembered(NamedTuple):
    """What the switch and the way back need of a Consul whose settings may be gone."""

    process: Process
    data_dir: Path
    url: str


def remember(record: MigrationRecord, consul: Consul) -> MigrationRecord:
    url = ""
    with suppress(ConfigError):
        url = consul.url
    return replace(record, data_dir=str(consul.data_dir), url=url)


def remembered(record: MigrationRecord) -> Remembered:
    """Return Consul's data directory and API, even if its settings are gone. The API's address follows the settings
    while they can be read. A record of 0.8 has neither value, so both come from the settings that remain."""
    current = record
    with suppress(ConfigError):
        current = remember(record, read_consul(record.process, skips_missing=not record.data_dir))
    return Remembered(record.process, Path(record.data_dir or current.data_dir or os.devnull), current.url)


def find_process(*, is_final: bool = False) -> Process | None:
    """Return how the running Consul was started, or None if the host has no Consul. Once the migration is final, a
    disabled unit does not count, since the package of the `consul` command has one. Raises: ConfigError."""
    running = [
        process
        for process in psutil.process_iter(["cmdline"])
        if (words := process.info["cmdline"] or [])[1:2] == ["agent"] and Path(words[0]).name.startswith("consul")
    ]
    units = {process: unit for process in running if (unit := _unit_of(process.pid))}
    if len(units) > 1:
        raise ConfigError(f"several units run Consul here, {' and '.join(units.values())}: {_BY_HAND}")
    for process, unit in units.items():
        _require_version(process)
        return Process(unit, tuple(process.info["cmdline"][2:]), process.cwd())
    if running:
        raise ConfigError(f"Consul (pid {running[0].pid}) is not the main process of a systemd unit: {_BY_HAND}")
    if host.has_systemd() and host.is_installed(CONSUL_UNIT) and not is_blocked(CONSUL_UNIT):
        if is_final and host.unit_property(CONSUL_UNIT, "UnitFileState") != ["enabled"]:
            return None
        raise ConfigError(f"{CONSUL_UNIT} is installed, but does not run: start it, or disable it after the import")
    return None


def _unit_of(pid: int) -> str:
    """Return the unit whose main process this is, or ""."""
    with suppress(OSError):
        groups = read_file(Path(f"/proc/{pid}/cgroup"), limits.CREDENTIAL_FILE).decode(errors="replace")
        for unit in re.findall(r"/([^/\n]+\.service)$", groups, re.MULTILINE) if host.has_systemd() else ():
            if host.unit_property(unit, "MainPID") == [str(pid)]:
                return str(unit)
    return ""


def _require_version(process: psutil.Process) -> None:
    """Refuse an unsupported Consul. Its program runs as Consul's user, who may be able to replace it."""
    try:
        printed = run_as([process.exe(), "version"], pwd.getpwuid(process.uids().real)).stdout.partition("\n")[0]
    except (OSError, KeyError, psutil.Error) as error:
        raise ConfigError(f"Consul's version can't be read: {error}") from error
    version = re.match(r"Consul v?(\d{1,9})\.(\d{1,9})", printed)
    if version is None or (int(version[1]), int(version[2])) < _MIN_VERSION or "+ent" in printed:
        raise ConfigError(
            f"a migration needs Consul 1.8 or later, and not Enterprise, but found {printed!r:.80}: {_BY_HAND}"
        )


def read_consul(process: Process, *, has_acl: bool = True, skips_missing: bool = False) -> Consul:
    """Read and convert Consul's settings. Without ACLs, its leftover tokens are dropped, since coordd would refuse
    them. Raises: ConfigError."""
    flags = read_flags(process.arguments, Path(process.directory))
    config = read_directories(filter(exists, flags.paths) if skips_missing else flags.paths, "utf-8", flags.overrides)
    settings = {name: value for name, value in config.settings.items() if has_acl or name not in _TOKEN_SETTINGS}
    settings["node_name"] = settings.get("node_name") or socket.gethostname()
    try:
        return Consul(process, config, convert(settings, this_host()))
    except ValueError as error:
        raise ConfigError(f"Consul's settings can't be converted: {error}") from error


def read_records(consul: Consul | Remembered) -> dict[str, dict[str, str]]:
    """Return Consul's saved records, for `coordd-agent --import-consul-records`. Raises: ConfigError."""
    if not is_directory(consul.data_dir):
        raise ConfigError(f"Consul's data directory {consul.data_dir} does not exist")
    records: dict[str, dict[str, str]] = {}
    for kind, name in (("services", "services"), ("checks", "checks"), ("reports", "checks/state")):
        directory, records[kind] = consul.data_dir / name, {}
        for file in sorted(directory.iterdir()) if exists(directory) else ():
            if is_file(file) and not os.path.islink(file) and not file.name.endswith("tmp"):
                with suppress(FileNotFoundError):  # Consul may still run
                    records[kind][str(file)] = read_file(file, limits.AGENT_STATE_FILE).decode(errors="replace")
    return records


def config_paths(process: Process) -> list[Path]:
    return read_flags(process.arguments, Path(process.directory)).paths


def require_rejoinable(consul: Remembered) -> None:
    """Raise ConflictError if this server has been off for too long to start. Older versions save no such time."""
    limit = _REJOIN_AGE_MAX
    with suppress(ConfigError):
        limit = str(read_consul(consul.process, skips_missing=True).config.settings.get("server_rejoin_age_max", limit))
    with suppress(ConfigError, ValueError, KeyError, TypeError, RecursionError):
        text = read_text(consul.data_dir / "server_metadata.json", "JSON", limit=limits.CREDENTIAL_FILE)
        if (age_s := time.time() - json.loads(text)["last_seen_unix"]) * 10**9 > parse_duration(limit):
            raise ConflictError(
                f"Consul has been off for {age_s / 3600:.0f} hours, so it would refuse to start: on every server, raise"
                f" its `server_rejoin_age_max`, which is {limit}, and repeat this command; don't delete its data"
            )


# --- the API ------------------------------------------------------------------------------------------------------------


def observe(run: Run, consul: Consul) -> Observed:
    """Read what Consul really uses, as far as it answers. Nothing here fails, since Consul may have no quorum."""
    unit, settings = consul.process.unit, consul.config.settings
    observed = Observed(datacenter=str(settings.get("datacenter") or ""), runtime_paths=runtime_paths(unit))
    if not is_running(unit):
        return observed
    with suppress(psutil.Error):
        sockets = psutil.Process(int(host.unit_property(unit, "MainPID")[0])).net_connections("tcp")
        observed = observed._replace(listeners=[each.laddr for each in sockets if each.status == psutil.CONN_LISTEN])
    with suppress(CoorddError), _probing(run, consul, consul.converted.secrets.get("agent.token", "")) as api:
        node_id = settings.get("node_id") or read_text(consul.data_dir / "node-id", "text").strip()
        for member in api.get("agent/members") or ():
            if (tags := member["Tags"]).get("id") == node_id:
                observed = observed._replace(node=member["Name"], datacenter=tags["dc"], address=member["Addr"])
    return observed._replace(default_token=str(_own_token(run, consul, "").get("SecretID", "")))


def services_with_login(run: Run, consul: Consul, records: Mapping[str, str]) -> Iterator[str]:
    """Yield the ids of the saved services whose token comes from an auth method."""
    by_token: dict[str, list[str]] = {}
    for text in records.values():
        with suppress(ValueError, KeyError, TypeError, RecursionError):  # the agent's reader reports it
            saved = json.loads(text)
            by_token.setdefault(saved["Token"], []).append(str(saved["Service"]["ID"]))
    for token in [token for token in by_token if token][:_MAX_TOKENS]:
        if _own_token(run, consul, token).get("AuthMethod"):
            yield from by_token[token]


def unhealthy_checks(run: Run, consul: Consul) -> list[str]:
    """Return the ids of the checks that are known not to pass in Consul."""
    with suppress(CoorddError), _probing(run, consul, consul.converted.secrets.get("agent.token", "")) as api:
        return [id_ for id_, check in api.get("agent/checks").items() if check["Status"] != "passing"]
    return []


def _own_token(run: Run, consul: Consul, secret: str) -> dict[str, Any]:
    """Return the token with this secret, or {} after any error. Without a secret, Consul uses its default token."""
    with suppress(CoorddError), _probing(run, consul, secret) as api:
        return dict(api.get("acl/token/self") or {})
    return {}


def _probing(run: Run, consul: Consul, token: str) -> AbstractContextManager[ConsulApi]:
    return connected(consul.url, token, tls_of(run.call.settings), stale=True, timeout_s=_PROBE_S)


def enforces_acl(run: Run, consul: Consul) -> bool:
    """Ask the servers, because a client's own settings may differ from theirs."""
    with consul.connect(run, str(uuid.uuid4())) as api:
        return UNKNOWN_TOKEN in _answer(api, "GET", SERVERS_PROBE)


def may_write_node(api: ConsulApi, node: str) -> bool:
    """Try a write whose condition can't hold."""
    write = [{"Node": {"Verb": "cas", "Node": {"Node": node, "Address": "127.0.0.1", "ModifyIndex": 2**62}}}]
    return _is_allowed(_answer(api, "PUT", "txn", write))


def may_read_any_service(api: ConsulApi) -> bool:
    return _is_allowed(_answer(api, "GET", f"config/service-defaults/{uuid.uuid4()}"))


def _is_allowed(answer: str) -> bool:
    return "Permission denied" not in answer and UNKNOWN_TOKEN not in answer


def _answer(api: ConsulApi, method: str, path: str, body: Any = None) -> str:
    """Return the text of a response from Consul's servers. Raises: NoLeaderError if they did not decide."""
    status, content = api.send(method, path, None if body is None else json.dumps(body).encode())
    text = content.decode(errors="replace")
    if status >= 500 and _is_allowed(text):
        raise NoLeaderError(f"Consul answered {status} {text.strip():.200}: it needs a leader for this step")
    return text


def refuses_connections(address: str) -> bool:
    """Return whether no program listens at an address. A host that does not answer proves nothing."""
    try:
        socket.create_connection(split_host_port(address), _PROBE_S).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False


# --- the unit -----------------------------------------------------------------------------------------------------------


def dependent_units(unit: str) -> Mapping[str, list[str]]:
    """Return the units that depend on this one, by the name of their setting."""
    reverse = {"Wants": "WantedBy", "Requires": "RequiredBy", "BindsTo": "BoundBy", "Requisite": "RequisiteOf"}
    return {
        setting: [name for name in sorted(host.unit_property(unit, listed)) if not name.endswith(".target")]
        for setting, listed in reverse.items()
    }


def runtime_paths(unit: str) -> list[Path]:
    """Return the directories that systemd removes when the unit's process exits."""
    is_preserved = host.unit_property(unit, "RuntimeDirectoryPreserve") == ["yes"]
    names = [] if is_preserved else host.unit_property(unit, "RuntimeDirectory")
    if any("Credential" in key and value for key, value in host.service_settings(unit)):
        names.append(f"credentials/{unit}")
    return [Path(run, name) for run in ("/run", "/var/run") for name in names]


def loses_settings(process: Process) -> bool:
    """Return whether some of Consul's settings vanish when it exits. A link to them would then be skipped silently."""
    paths = config_paths(process)
    paths += [entry for path in paths if is_directory(path) for entry in path.iterdir()]
    vanishing = runtime_paths(process.unit)
    return any(Path(os.path.realpath(path)).is_relative_to(place) for path in paths for place in vanishing)


def hook_warnings(unit: str) -> Iterator[str]:
    settings = dict(host.service_settings(unit))
    if hooks := [f"{key}=" for key in ("ExecStartPre", "ExecStartPost") if settings.get(key)]:
        yield f"{' and '.join(hooks)} of {unit} will never run again: if the host needs that step, move it to another unit"
    if settings.get("ExecStopPost"):
        yield f"ExecStopPost= of {unit} will run when the switch kills Consul"


def is_running(unit: str) -> bool:
    return host.unit_property(unit, "MainPID") not in ([], ["0"])


def is_blocked(unit: str) -> bool:
    return exists(drop_in_path(unit))


def add_drop_in(run: Run, file: File) -> None:
    host.make_directory(file.path.parent, 0o755)
    run.update(file)
    host.systemctl("daemon-reload")  # even if an interrupted run has written the file


def remove_drop_in(run: Run, path: Path) -> None:
    if host.delete(path):
        run.changed(f"deleted {path}")
    host.systemctl("daemon-reload")


def kill(run: Run, unit: str) -> None:
    """Keep Consul from starting again, and kill it. A graceful stop would deregister its services, and stop the units
    that require it."""

    def require_exit() -> None:
        if is_running(unit):
            raise NotYetError(f"{unit} has not exited yet")

    run.survive_hangup()  # the host has no DNS until the agent runs
    add_drop_in(run, File(drop_in_path(unit), "".join(f"{line}\n" for line in drop_in_lines(unit))))
    if host.unit_property(unit, "Restart") != ["no"]:
        raise ConfigError(f"another drop-in of {unit} sets Restart=, so Consul could return: remove that line")
    if is_running(unit):
        if host.unit_property(unit, "ActiveState") == ["activating"] and (queued := dependent_units(unit)["Requires"]):
            run.warn(f"{unit} is still starting, so these units fail with it; start them again: {', '.join(queued)}")
        host.systemctl("kill", "--kill-who=main", "--signal=KILL", "--", unit)
        run.wait(FOR_DAEMONS_S, require_exit)
        run.changed(f"killed {unit}, which can't start again")
    if host.has_failed(unit):
        host.systemctl("reset-failed", "--", unit)


def start(run: Run, consul: Consul | Remembered) -> None:
    """Undo `kill`, and wait for Consul's API. A server opens its Raft port before that."""
    unit = consul.process.unit

    def require_api() -> None:
        if consul.url and not cluster.answers(consul.url.partition("://")[2]):
            raise NotYetError(f"{unit} does not answer at {consul.url} yet")

    remove_drop_in(run, drop_in_path(unit))
    if not is_running(unit):
        host.systemctl("start", "--no-block", "--", unit)  # a unit of the type `notify` waits for the other servers
        run.changed(f"started {unit}")
    run.wait(FOR_DAEMONS_S, require_api)
