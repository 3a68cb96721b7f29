"""Find and report what a write removes from a key, a datacenter's offer or the watch history's settings."""

import json
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress

from coordd.client import request_types
from coordd.errors import CoorddError, TimedOutError
from coordd.messages.durations import moment
from coordd.messages.keyspace import HistoryInfo, SetHistory
from coordd.messages.query import KvGet, KvPairs, ListPolicies, ListTokens, Policies, PolicyInfo, Query, Tokens
from coordd.processes.advice import command_line, shell_command
from coordd_cli.core.call import Call

MAX_KEYS = 3
"""A write of more keys does not read their flags and TTLs first, because each key costs a request."""
READ_TIMEOUT_S = 1.0
"""How long a read that serves only a warning may delay the write."""


class OptionalReader:
    """Reads what only a warning needs. Its reads share one short deadline, and never mark the
    command's results as filtered by ACLs."""

    def __init__(self, call: Call) -> None:
        self._client = call.link.client
        self._deadline = time.monotonic() + min(READ_TIMEOUT_S, call.settings.timeout_s)

    def read[T](self, query: Query, kind: type[T]) -> T:
        """Run a query. Raises: CoorddError, which the caller must suppress."""
        if (remaining := self._deadline - time.monotonic()) <= 0:
            raise TimedOutError("deadline exceeded")
        return request_types.expect(self._client.read(query, timeout=remaining).value, kind)


def warn(call: Call, subject: str, lost: Sequence[str], advice: str) -> None:
    if lost:
        call.render.note(f"warning: {subject} lost {', '.join(lost)}", advice)


def repeat_with(*options: str) -> str:
    return f"to restore, repeat the command with: {command_line(options)}"


def connection_options(call: Call) -> list[str]:
    """Return the given options that a printed command needs to reach the same cluster."""
    settings = call.settings
    options: dict[str, tuple[str, Sequence[object]]] = {
        "agent": ("--agent", [settings.agent]),
        "servers": ("--server", settings.servers),
        "datacenter": ("--datacenter", [settings.datacenter]),
        "token_file": ("--token-file", [settings.token_file]),
    }
    return [
        f"{option}={value}"
        for key, (option, values) in options.items()
        if call.resolved.source(key) == f"option {option}"
        for value in values
    ]


@contextmanager
def of_keys(call: Call, keys: Iterable[str], advice: str, *, without_ttl: Iterable[str] = ()) -> Iterator[None]:
    """Warn after the block of the flags and TTLs that it has removed. The block writes `keys` without flags.

    `advice` has {} for the old flags. Unreadable keys are skipped, and more than `MAX_KEYS` are not read.
    """
    without_flags, permanent = dict.fromkeys(keys), dict.fromkeys(without_ttl)
    reader, distinct, old = OptionalReader(call), without_flags | permanent, dict[str, KvPairs]()
    for key in distinct if len(distinct) <= MAX_KEYS else ():
        with suppress(CoorddError):  # a token may be allowed to write a key that it can't read
            old[key] = reader.read(KvGet(key, with_expiry=key in permanent), KvPairs)
    yield
    for key, result in old.items():
        if key in without_flags and result.pairs and (flags := result.pairs[0].flags):
            warn(call, f"key {key}", [f"its flags {flags}"], advice.format(flags))
        if result.expires_at:
            restore = f"to let it expire, as it would have at {moment(result.expires_at)}, use `coordctl kv put --ttl`"
            warn(call, f"key {key}", ["its TTL, and is now permanent"], restore)


@contextmanager
def of_offer(call: Call, datacenter: str, rules: str) -> Iterator[None]:
    """Warn after the block of the rules that a joined datacenter had, and that `rules` lacks."""
    from coordd.access.policy_text import read_policies

    reader, policies = OptionalReader(call), list[PolicyInfo]()
    with suppress(CoorddError):
        for info in reader.read(ListPolicies(brief=True), Policies).policies:
            if info.name.startswith("datacenter-") and _belongs_to(reader, info, datacenter):
                policies += read_policies(reader.read, info.name)
    yield
    for old in policies:
        restore = shell_command(
            "coordctl acl policy write {} {} --description {}",
            old.name,
            old.rules,
            [old.description, *connection_options(call)],
        )
        warn(call, f"datacenter {datacenter}", sorted(_rules(old.rules) - _rules(rules)), f"to restore, run: {restore}")


def _belongs_to(reader: OptionalReader, policy: PolicyInfo, datacenter: str) -> bool:
    """Return whether a join created this policy. Its id is the accessor of the datacenter's token,
    and no query links the two to the datacenter except by their descriptions."""
    return policy.description == f"What datacenter {datacenter} may do" or any(
        token.description == f"For datacenter {datacenter}"
        for token in reader.read(ListTokens(policy.id), Tokens).tokens
    )


def _rules(text: str) -> set[str]:
    rules = set()
    for resource, value in json.loads(text or "{}").items():
        if isinstance(value, dict):
            rules |= {f'{resource} "{name}" = {level}' for name, level in value.items()}
        else:
            rules.add(f"{resource} = {value}")
    return rules


def of_history(call: Call, old: HistoryInfo) -> None:
    """Warn that a history that was just disabled will have the default limits when it is enabled."""
    default = SetHistory()
    if old.enabled and (old.keep_ms, old.keep_bytes) != (default.keep_ms, default.keep_bytes):
        limits = ["--keep", f"{old.keep_ms}ms", "--keep-mib", str(max(1, old.keep_bytes >> 20))]
        restore = command_line(["coordctl", "operator", "history", "on", *limits, *connection_options(call)])
        warn(call, "the watch history", ["its limits"], f"to enable it with these limits again, run: {restore}")
