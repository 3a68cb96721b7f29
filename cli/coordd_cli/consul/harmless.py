"""The conditions under which a migration may drop one of Consul's settings without any action by the operator. Pure.

The rows of `settings.py` name them in `harmless_if`.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, TypeAlias


class Usage(NamedTuple):
    """The value of a setting, and what the host's other settings say."""

    value: Any
    is_server: bool
    is_primary: bool
    """Whether the host is in Consul's primary datacenter."""
    has_https: bool
    has_certificate: bool
    """Whether HTTPS has a certificate from a file."""


Condition: TypeAlias = Callable[[Usage], bool]

_METRICS_FORMAT = ("disable_hostname", "disable_compat_1.9", "filter_default", "metrics_prefix", "prefix_filter")
"""The settings of `telemetry` that send no metrics anywhere."""
_UP_TO_TLS_12 = ("tls10", "tls11", "tls12", "tlsv1_0", "tlsv1_1", "tlsv1_2", "tls_auto")


def always(usage: Usage) -> bool:
    return True


def never(usage: Usage) -> bool:
    return False


def one_of(*values: str) -> Condition:
    """Return the condition that the value is one of these, in any case."""
    return lambda usage: str(usage.value).lower() in values


def off(usage: Usage) -> bool:
    return _is_off(usage.value)


def _is_off(value: Any) -> bool:
    if isinstance(value, Mapping):
        return _is_off(value["enabled"]) if "enabled" in value else all(map(_is_off, value.values()))
    return not value or str(value).lower() in ("false", "0", "0s", "-1")


def on_a_client(usage: Usage) -> bool:
    return not usage.is_server


def in_the_primary(usage: Usage) -> bool:
    return usage.is_primary


def no_unix_socket(usage: Usage) -> bool:
    return "unix:" not in str(usage.value)


def wildcard(usage: Usage) -> bool:
    return usage.value in ("0.0.0.0", "::", "[::]")  # noqa: S104  # they are read, and nothing listens there


def no_https(usage: Usage) -> bool:
    return not usage.has_https


def allows_tls_12(usage: Usage) -> bool:
    return not usage.has_https or str(usage.value).lower() in _UP_TO_TLS_12


def not_needed_by_https(usage: Usage) -> bool:
    return not usage.has_https or usage.has_certificate


def no_metrics_sink(usage: Usage) -> bool:
    settings = usage.value
    return isinstance(settings, Mapping) and all(
        name in _METRICS_FORMAT or _is_off(settings[name]) for name in settings
    )
