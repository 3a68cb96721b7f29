"""The mapping of Consul's agent settings to coordd's, with the differences. Pure.

`SETTINGS` is the single source for the conversion, its report and the table in docs/reference/consul.md.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from coordd.messages.durations import parse_duration
from coordd_cli.consul import harmless


class Adapted(NamedTuple):
    """A value that had to be changed, and the reason."""

    value: Any
    reason: str


class Setting(NamedTuple):
    consul: str
    """Names of the setting in Consul, separated by blanks. Older names come last. The name of a
    table also stands for all settings in it, unless the note says "nothing to do"."""
    here: str = ""
    """File and key here, such as `agent.dns.domain`. Empty if there is no such setting."""
    note: str = ""
    """What differs here. If there is no such setting: what does the same, or what to do."""
    convert: Callable[[Any], Any] | None = None
    """Converts the value. Raises: ValueError, TypeError. None: `conversion.py` decides it."""
    harmless_if: harmless.Condition = harmless.never
    """When `coordctl setup` may drop the setting without any action by the operator, if the note does not say
    "nothing to do"."""

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(self.consul.split())

    @property
    def is_harmless(self) -> bool:
        """Return whether the note says that dropping the setting needs no action."""
        return self.note.startswith("nothing to do")


def _same(value: Any) -> Any:
    return value


def _yes(value: Any) -> bool:
    """Convert a boolean, which may be given as a string. Raises: ValueError."""
    if isinstance(value, bool):
        return value
    if str(value).lower() not in ("true", "false"):
        raise ValueError("must be true or false")
    return str(value).lower() == "true"


def _not(value: Any) -> bool:
    return not _yes(value)


def _strings(value: Any) -> dict[str, str]:
    return {str(key): "" if item is None else str(item) for key, item in dict(value).items()}


def _list(value: Any) -> list[str]:
    return [str(item) for item in (value if isinstance(value, list) else [value]) if item is not None]


def _number(value: Any) -> int:
    """Convert an integer, which may be given as a string. Raises: ValueError."""
    try:
        return int(value)
    except TypeError, ValueError, OverflowError:
        raise ValueError(f"{value} is not an integer") from None


def _connections(value: Any) -> Any:
    """Convert a limit of connections. In Consul 0 means no limit."""
    maximum = 1_000_000
    return _within(1, maximum)(value) if _number(value) else Adapted(maximum, "0 means unlimited in Consul")


def _within(minimum: int, maximum: int) -> Callable[[Any], Any]:
    def convert(value: Any) -> Any:
        number = _number(value)
        fitted = min(max(number, minimum), maximum)
        return number if fitted == number else Adapted(fitted, f"{number} is out of range: from {minimum} to {maximum}")

    return convert


def _time(unit: str, minimum: int, maximum: int) -> Callable[[Any], Any]:
    """Make a function that converts a duration such as `1m30s` to a whole number of this unit."""
    size = parse_duration(f"1{unit}")
    return lambda value: _within(minimum, maximum)(round(parse_duration(str(value)) / size))


def _ttls(value: Any) -> list[dict[str, Any]]:
    return [{"name": name, "ttl_s": parse_duration(str(ttl)) // 10**9} for name, ttl in dict(value).items()]


def _name(value: Any) -> Any:
    """Return the value as one label of a DNS name."""
    name = "-".join("".join(letter if letter.isascii() and letter.isalnum() else " " for letter in str(value)).split())
    return (
        str(value) if name == value else Adapted(name, f"{value} has characters other than letters, digits and hyphens")
    )


_LEVELS = {"trace": "debug", "warn": "warning", "err": "error"}
_NO_MESH = "there is no service mesh"
_DATACENTERS = "other datacenters are joined by `coordctl datacenter join`"
_AT_UI = "the web UI is always at /ui"
_LIMITS = "`[limits]` of a server, and `http.requests_per_s` of an agent, limit client requests"
_TLS_VERSIONS = "HTTPS accepts TLS 1.2 and later; to restrict versions or ciphers, put a proxy in front of it"
_NO_ISSUER = (
    "the servers issue no certificates or tokens to agents: HTTPS needs `http.tls.cert_file` and"
    " `http.tls.key_file`, and access control needs `token_file`"
)
_STAYS = "a stopped agent stays registered; /v1/agent/leave deregisters it"
_NO_SUCH = "coordd has no such settings"
_NO_GOSSIP = "nothing to do: there is no gossip"
_OWN_KEYS = "nothing to do: traffic is always encrypted, and each server and agent has its own key pair"
_AUTOMATIC = "nothing to do: the cluster determines it automatically"
KEY_LIST_POLICY = (
    "a token that may `read` a prefix may also list its keys and values: if key names are secret, grant single keys"
)
VERIFY_INCOMING = (
    "tls.https.verify_incoming",
    "verify_incoming_https",
    "tls.defaults.verify_incoming",
    "verify_incoming",
)
"""The settings that require client certificates for HTTPS, in the order of precedence of Consul 1.12 and later."""

SETTINGS: tuple[Setting, ...] = (
    # the node
    Setting("node_name", "agent.node", convert=lambda value: _node(value)),
    Setting("node_id disable_host_node_id", note="nothing to do: an agent generates its own id, and keeps it"),
    Setting("node_meta", "agent.meta", convert=_strings),
    Setting("tagged_addresses", "agent.tagged_addresses", convert=_strings),
    Setting("locality.region", "agent.region", convert=str),
    Setting("locality.zone", "agent.zone", convert=str),
    Setting(
        "advertise_addr bind_addr advertise_addr_ipv4 advertise_addr_ipv6",
        "agent.address",
        harmless_if=harmless.wildcard,
    ),
    Setting("advertise_addr_wan advertise_addr_wan_ipv4 advertise_addr_wan_ipv6", "agent.tagged_addresses.wan"),
    Setting(
        "datacenter", "agent.dns.datacenter", "and the name of the cluster", lambda value: _name(str(value).lower())
    ),
    Setting("data_dir", note="nothing to do: the units make /var/lib/coordd and /var/lib/coordd-agent"),
    # who belongs together
    Setting(
        "server", "server.name", "server and agent are two programs, each with a file", harmless_if=harmless.always
    ),
    Setting(
        "bootstrap bootstrap_expect",
        "server.servers",
        "you bootstrap the first server with a command, and add the others",
        harmless_if=harmless.always,
    ),
    Setting(
        "retry_join start_join",
        "agent.servers",
        "a server is known by its public key: name those that exist with --server ADDRESS@KEY",
        harmless_if=harmless.always,
    ),
    Setting("retry_interval retry_max rejoin_after_leave", note="nothing to do: agents and servers retry forever"),
    Setting("encrypt encrypt_verify_incoming encrypt_verify_outgoing disable_keyring_file", note=_OWN_KEYS),
    Setting(
        "reconnect_timeout",
        "server.clients.reap_after_s",
        convert=_time("s", 60, 31_536_000),
        harmless_if=harmless.on_a_client,
    ),
    # The import of the state reports the values that are in effect.
    Setting(
        "autopilot", note="`coordctl operator autopilot set-config` takes the same values", harmless_if=harmless.always
    ),
    Setting(
        "non_voting_server read_replica",
        note="add the server with `operator raft add-peer --standby`",
        harmless_if=harmless.off,
    ),
    # where it listens
    Setting("addresses.http ports.http client_addr", "agent.http.address", harmless_if=harmless.no_unix_socket),
    Setting("addresses.https ports.https", "agent.http.tls.address", harmless_if=harmless.no_unix_socket),
    Setting("addresses.dns ports.dns", "agent.dns.address", harmless_if=harmless.no_unix_socket),
    Setting(
        "ports.server",
        "server.raft_address",
        "ports 8310 and 8311 of the server's address, to be open in firewalls",
        harmless_if=harmless.always,
    ),
    Setting("unix_sockets", note="the HTTP API has no Unix socket; `local_socket` is for coordctl only"),
    Setting("ports.grpc ports.grpc_tls", note=_NO_MESH, harmless_if=harmless.off),
    Setting(
        "addresses.grpc addresses.grpc_tls tls.grpc xds ports.sidecar_min_port ports.sidecar_max_port"
        " ports.expose_min_port ports.expose_max_port",
        note=_NO_MESH,
        harmless_if=harmless.always,
    ),
    Setting("ports.serf_lan ports.serf_wan serf_lan serf_wan", note=_NO_GOSSIP),
    Setting(
        "gossip_lan gossip_wan",
        note="there is no gossip: the servers detect a failed agent by its heartbeats",
        harmless_if=harmless.always,
    ),
    Setting(
        "serf_lan_allowed_cidrs serf_wan_allowed_cidrs",
        note="there is no gossip: restrict ports 8310 and 8311 with a firewall",
        harmless_if=harmless.off,
    ),
    # DNS
    Setting("domain", "agent.dns.domain", convert=lambda value: str(value).rstrip(".")),
    Setting("alt_domain", "agent.dns.alt_domain", convert=lambda value: str(value).rstrip(".")),
    Setting("recursors recursor", "agent.dns.recursors", "only for the host itself: see dns.recursion_networks", _list),
    Setting("dns_config.recursor_strategy", "agent.dns.recursor_strategy", convert=_same),
    Setting("dns_config.recursor_timeout", "agent.dns.recursor_timeout_ms", convert=_time("ms", 10, 60_000)),
    Setting("dns_config.only_passing", "agent.dns.only_passing", convert=_yes),
    Setting("dns_config.node_ttl", "agent.dns.node_ttl_s", convert=_time("s", 0, 2**31 - 1)),
    Setting("dns_config.service_ttl", "agent.dns.service_ttl", convert=_ttls),
    Setting("dns_config.udp_answer_limit", "agent.dns.udp_answer_limit", convert=_within(1, 8)),
    Setting("dns_config.a_record_limit", "agent.dns.a_record_limit", convert=_within(0, 65_535)),
    Setting("dns_config.enable_truncate", "agent.dns.enable_truncate", convert=_yes),
    Setting("dns_config.disable_compression", "agent.dns.compression", "the other way round", _not),
    Setting("dns_config.enable_additional_node_meta_txt", "agent.dns.node_meta_txt", convert=_yes),
    Setting("dns_config.soa.refresh", "agent.dns.soa.refresh_s", convert=_within(0, 2**31 - 1)),
    Setting("dns_config.soa.retry", "agent.dns.soa.retry_s", convert=_within(0, 2**31 - 1)),
    Setting("dns_config.soa.expire", "agent.dns.soa.expire_s", convert=_within(0, 2**31 - 1)),
    Setting("dns_config.soa.min_ttl", "agent.dns.soa.minimum_ttl_s", convert=_within(0, 2**31 - 1)),
    Setting(
        "dns_config.allow_stale dns_config.max_stale dns_config.use_cache dns_config.cache_max_age discovery_max_stale",
        note="nothing to do: the agent receives changes, and answers without servers; `cache.max_stale_ms` sets an age limit",
    ),
    Setting("translate_wan_addrs", note="nothing to do: answers about other datacenters have their `wan` addresses"),
    # HTTP
    Setting("ui_config.enabled ui", "agent.http.ui", "a different web UI", _yes, harmless_if=harmless.always),
    Setting("ui_config.dashboard_url_templates.service", "agent.http.dashboard_url", convert=_same),
    Setting("ui_config ui_dir", note=_AT_UI, harmless_if=harmless.always),
    Setting("ui_config.content_path ui_content_path", note=_AT_UI, harmless_if=harmless.one_of("/ui/", "/ui", "ui")),
    Setting("limits.http_max_conns_per_client", "agent.http.connections_per_address", convert=_connections),
    Setting(
        "max_query_time",
        "server.limits.watch_wait_ms",
        "does not limit blocking queries of the HTTP API, whose `wait` is at most 10 minutes",
        convert=_time("ms", 1_000, 3_600_000),
    ),
    Setting(
        "http_config",
        note="let only this host reach the API, or use access control; a proxy in front of it can add headers and refuse paths",
        harmless_if=harmless.off,
    ),
    Setting(
        "limits.kv_max_value_size limits.txn_max_req_len",
        note="a value has at most 512 KiB, and the import refuses larger ones: split or move them",
    ),
    Setting("limits default_query_time session_ttl_min", note=_LIMITS),
    Setting("performance", note=_LIMITS, harmless_if=harmless.always),
    # TLS
    Setting(
        "tls.https.cert_file tls.defaults.cert_file cert_file", "agent.http.tls.cert_file", harmless_if=harmless.always
    ),
    Setting(
        "tls.https.key_file tls.defaults.key_file key_file", "agent.http.tls.key_file", harmless_if=harmless.always
    ),
    Setting(
        " ".join(VERIFY_INCOMING),
        "agent.http.tls.client_ca_file",
        "the authorities of `ca_file`, if clients need a certificate",
        harmless_if=harmless.always,
    ),
    Setting(
        "tls.https.ca_file tls.defaults.ca_file ca_file",
        "agent.http.tls.client_ca_file",
        "if clients need one",
        harmless_if=harmless.always,
    ),
    Setting(
        "tls.https.ca_path tls.defaults.ca_path ca_path",
        "agent.http.tls.client_ca_file",
        "if clients need one: the directory's files are concatenated",
        harmless_if=harmless.always,
    ),
    Setting(
        "tls.https.tls_min_version tls.defaults.tls_min_version tls_min_version",
        note=_TLS_VERSIONS,
        harmless_if=harmless.allows_tls_12,
    ),
    Setting(
        "tls.https.tls_cipher_suites tls.defaults.tls_cipher_suites tls_cipher_suites",
        note=_TLS_VERSIONS,
        harmless_if=harmless.no_https,
    ),
    Setting("tls_prefer_server_cipher_suites", note=_TLS_VERSIONS, harmless_if=harmless.always),
    Setting("auto_encrypt", note=_NO_ISSUER, harmless_if=harmless.not_needed_by_https),
    Setting("auto_config", note=_NO_ISSUER, harmless_if=harmless.off),
    Setting("auto_reload_config", note="after a change, run `systemctl reload coordd-agent`", harmless_if=harmless.off),
    Setting(
        "tls.internal_rpc.ca_file tls.internal_rpc.ca_path tls.internal_rpc.cert_file tls.internal_rpc.key_file"
        " tls.internal_rpc.tls_min_version tls.internal_rpc.tls_cipher_suites tls.internal_rpc.verify_incoming"
        " tls.internal_rpc.verify_outgoing tls.internal_rpc.verify_server_hostname tls.defaults.verify_outgoing"
        " tls.defaults.verify_server_hostname tls.https.verify_outgoing",
        note=_OWN_KEYS,
    ),
    Setting("verify_outgoing verify_incoming_rpc verify_server_hostname server_name", note=_OWN_KEYS),
    # access control
    Setting(
        "acl.tokens.agent acl_agent_token", "agent.token_file", "in a file of its own", harmless_if=harmless.always
    ),
    Setting(
        "acl.tokens.default acl_token",
        "agent.http.token_file",
        "in a file, and in definitions of services without a token",
        harmless_if=harmless.always,
    ),
    Setting("acl.tokens.config_file_service_registration", "agent.services_dir", "in definitions without a token"),
    Setting("acl.tokens.dns", "agent.dns.token_file", "in a file of its own"),
    Setting(
        "acl.enabled acl.default_policy acl.tokens.initial_management acl.tokens.master acl_master_token acl_default_policy",
        note="tokens belong to the cluster: take them over with --from, or begin with `acl bootstrap`",
        harmless_if=harmless.always,
    ),
    Setting(
        "acl.enable_token_persistence",
        note="tokens that Consul keeps in its `data_dir` are taken over like those of its files. "
        "The agent never saves a token that was set over HTTP: a reload or restart drops it",
        harmless_if=harmless.off,
    ),
    Setting("acl.enable_key_list_policy acl_enable_key_list_policy", note=KEY_LIST_POLICY, harmless_if=harmless.off),
    Setting("acl.policy_ttl acl.role_ttl acl.token_ttl acl_ttl", note="nothing to do: agents learn of changes at once"),
    Setting(
        "acl.down_policy acl_down_policy",
        note="without a leader, agents use cached rules, as with `extend-cache`",
        harmless_if=harmless.one_of("extend-cache", "async-cache"),
    ),
    Setting(
        "acl.tokens.agent_recovery acl.tokens.agent_master acl_agent_master_token",
        note="this token is not imported: give the programs that use it a token of the cluster",
    ),
    Setting(
        "acl.enable_token_replication acl.tokens.replication acl_datacenter acl_replication_token enable_acl_replication",
        note="each datacenter keeps its own tokens: import with --from in each",
        harmless_if=harmless.in_the_primary,
    ),
    # checks
    Setting("enable_script_checks", "agent.checks.scripts"),
    Setting("enable_local_script_checks", "agent.checks.scripts"),
    Setting("check_update_interval", "agent.sync.output_interval_s", convert=_time("s", 0, 86_400)),
    Setting(
        "check_output_max_size discard_check_output",
        note="an output has at most 4,096 bytes",
        harmless_if=harmless.one_of("4096", "false"),
    ),
    Setting("enable_agent_tls_for_checks", "agent.checks.tls_cert_file"),
    # logs and metrics
    Setting(
        "log_level",
        "server.log_level",
        convert=lambda value: _LEVELS.get(str(value).lower(), str(value).lower()),
        harmless_if=harmless.always,
    ),
    Setting(
        "log_json",
        "server.log_format",
        "the agent has the option --log-format",
        lambda value: "json" if _yes(value) else "text",
        harmless_if=harmless.off,
    ),
    Setting(
        "log_file log_rotate_bytes log_rotate_duration log_rotate_max_files enable_syslog syslog_facility",
        note="systemd has the log: journalctl -u coordd-agent",
        harmless_if=harmless.always,
    ),
    Setting("audit", "agent.audit.file", "the first `path` of its sinks"),
    Setting(
        "telemetry",
        note="let Prometheus read /metrics and /metrics/servers of an agent; it can forward the metrics",
        harmless_if=harmless.no_metrics_sink,
    ),
    # storage
    Setting(
        "raft_snapshot_threshold",
        "server.raft.compact_after_entries",
        convert=_within(10, 10_000_000),
        harmless_if=harmless.always,
    ),
    Setting(
        "raft_trailing_logs",
        "server.raft.trailing_entries",
        convert=_within(0, 10_000_000),
        harmless_if=harmless.always,
    ),
    Setting("raft_protocol raft_snapshot_interval protocol", note=_AUTOMATIC),
    Setting("raft_logstore raft_boltdb", note="the Raft log is always stored in SQLite", harmless_if=harmless.always),
    Setting("snapshot_agent", note="`coordctl backup follow DIR`, or the unit coordd-backup.timer"),
    # what has no counterpart
    Setting("watches", note="a unit of its own with `coordctl watch`"),
    Setting("leave_on_terminate", note=_STAYS, harmless_if=harmless.off),
    Setting("skip_leave_on_interrupt", note=_STAYS, harmless_if=harmless.one_of("true")),
    Setting("connect config_entries default_intention_policy", note=_NO_MESH, harmless_if=harmless.off),
    Setting("enable_central_service_config", note=_NO_MESH, harmless_if=harmless.always),
    Setting("primary_datacenter", note=_DATACENTERS, harmless_if=harmless.in_the_primary),
    Setting("primary_gateways peering retry_join_wan start_join_wan", note=_DATACENTERS, harmless_if=harmless.off),
    Setting(
        "primary_gateways_interval retry_interval_wan retry_max_wan reconnect_timeout_wan",
        note=_DATACENTERS,
        harmless_if=harmless.always,
    ),
    Setting(
        "partition segment segments license_path", note="it belongs to Consul Enterprise", harmless_if=harmless.off
    ),
    Setting(
        "disable_update_check disable_anonymous_signature disable_remote_exec disable_coordinates enable_debug pid_file"
        " disable_http_unprintable_char_filter server_rejoin_age_max use_streaming_backend",
        note="nothing to do",
    ),
    Setting("cache rpc reporting", note=_NO_SUCH, harmless_if=harmless.always),
    Setting("experiments cloud", note=_NO_SUCH, harmless_if=harmless.off),
)


def node_name(name: str) -> str:
    """Return the name that a node of Consul has here."""
    converted = _node(name)
    return str(converted.value if isinstance(converted, Adapted) else converted)


def _node(value: Any) -> Any:
    """Return the value as DNS labels, separated by dots."""
    parts = [_name(part) for part in str(value).split(".")]
    name = ".".join(part.value if isinstance(part, Adapted) else part for part in parts)
    return (
        name if name == value else Adapted(name, f"{value} has characters other than letters, digits, hyphens and dots")
    )


_BY_NAME: Mapping[str, Setting] = {name: setting for setting in SETTINGS for name in setting.names}


def setting_for(name: str) -> Setting | None:
    """Return the row for a setting, or for the table that contains it. A row that says "nothing to
    do" applies only to the names that it lists."""
    if row := _BY_NAME.get(name):
        return row
    while name := name.rpartition(".")[0]:
        if (row := _BY_NAME.get(name)) and not row.is_harmless:
            return row
    return None
