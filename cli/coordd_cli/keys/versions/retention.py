"""Describe the versions that new settings or a restore would cost. No I/O."""

from collections.abc import Iterable, Iterator

from coordd.messages.durations import format_duration
from coordd.messages.key_versions import DAY_MS, DEFAULT_MAX_AGE_MS, EnableVersions, VersionedPrefix
from coordd.processes.advice import shell_command

_HOUR_MS = 3_600_000
_UNITS = (("day", DAY_MS), ("hour", _HOUR_MS), ("minute", 60_000), ("second", 1000), ("millisecond", 1))


def format_age(age_ms: int) -> str:
    """Return the age as a value for `--max-age`."""
    days, rest = divmod(age_ms, DAY_MS)
    return format_duration(age_ms * 10**6) if rest else f"{days}d"


def describe_loss(command: EnableVersions, prefixes: Iterable[VersionedPrefix]) -> str:
    """Name the versions that the command's lower limits erase, or return "". An age below an hour
    counts even without versions, because its unit is probably a mistake."""
    old = next((row for row in prefixes if row.prefix == command.prefix), None)
    old_age, size = (old.max_age_ms, old.bytes) if old else (DEFAULT_MAX_AGE_MS, 0)
    conditions = []
    if (age := command.max_age_ms) and age < old_age and (size or age < _HOUR_MS):
        count, unit = next((age // unit_ms, unit) for unit, unit_ms in _UNITS if not age % unit_ms)
        conditions.append(f"were replaced more than {count} {unit}{'' if count == 1 else 's'} ago")
    if command.max_bytes and command.max_bytes < size:
        conditions.append(f"exceed {command.max_bytes >> 20} MiB")
    return f"the versions of {command.prefix or 'all keys'} that {' or '.join(conditions)}" if conditions else ""


def restore_notes(before: Iterable[VersionedPrefix], restored: dict[str, bool]) -> Iterator[str]:
    """Yield a note for each enabled prefix that no enabled prefix of a backup covers."""
    enabled = tuple(prefix for prefix, is_enabled in restored.items() if is_enabled)
    for row in before:
        if row.is_enabled and not row.prefix.startswith(enabled):
            settings = row.keep, format_age(row.max_age_ms), row.max_bytes >> 20
            enable = shell_command(
                "coordctl kv versions on {} --keep {} --max-age {} --max-mib {}", row.prefix, *settings
            )
            yield f"versions are now off for {row.prefix or repr('')}, as in the backup; to enable them: {enable}"
