"""Options of `coordctl services register`, from the fields of services and of checks."""

import inspect
from collections.abc import Callable, Mapping
from typing import Annotated, Any

import typer

from coordd.messages.check import CheckSpec
from coordd.messages.named_ports import ports_error
from coordd.services.check_kinds import KINDS, SETTINGS, find_error, kinds_of
from coordd.services.service import PORTS, SERVICE, Described, Field, describe
from coordd_cli.core.call import UsageError
from coordd_cli.core.parsing.values import milliseconds, pairs

_BY_FIELD = {kind.field: kind for kind in KINDS}
_OFFERED = [field for name, field in SETTINGS.items() if name not in _BY_FIELD or not _BY_FIELD[name].files_only]
_OF_SERVICE = [field for field in SERVICE if field.is_native and not field.setting.required]


def flag(field: Field) -> str:
    return "--" + (field.option or field.name.removesuffix("_ms")).replace("_", "-")


def with_registration_options(function: Callable[..., None]) -> Callable[..., None]:
    """Replace the parameter `**given` of a command by options for a service and its check."""
    signature = inspect.signature(function)
    own = [param for param in signature.parameters.values() if param.kind is not inspect.Parameter.VAR_KEYWORD]
    of_service = [_option("service_", field, "NAME=PORT" if field is PORTS else "") for field in _OF_SERVICE]
    of_check = [
        _option("check_", field, _BY_FIELD[field.name].metavar if field.name in _BY_FIELD else "") for field in _OFFERED
    ]
    function.__signature__ = signature.replace(parameters=[*own, *of_service, *of_check])  # type: ignore[attr-defined]
    return function


def _option(prefix: str, field: Field, metavar: str = "") -> inspect.Parameter:
    setting = field.setting
    kind: Any = field.kind
    default = setting.default
    help = setting.help[0].upper() + setting.help[1:] + "."
    words: dict[str, Any] = {"help": help, "show_default": default not in ("", 0, False)}
    if setting.unit == "ms":
        kind = int
        words |= {
            "parser": milliseconds,
            "metavar": "DURATION",
            "show_default": f"{default // 1000} s" if default else False,
        }
    elif kind in (dict[str, str], tuple[str, ...]):
        words |= {"show_default": False} | ({"metavar": "KEY=VALUE"} if kind == dict[str, str] else {})
        words["help"] += " May be repeated."
        kind, default = list[str], []
    elif setting.choices:
        words["metavar"] = "|".join(setting.choices)
    elif kind is int:
        words |= {"min": setting.minimum, "max": setting.maximum}
    if metavar and kind is not bool:
        words["metavar"] = metavar
    annotation = Annotated[kind, typer.Option(flag(field), **words)]
    parameter = prefix + field.name
    return inspect.Parameter(parameter, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation)


def _values(prefix: str, fields: list[Field], options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of the fields, each list of words converted."""
    reads: dict[Any, Callable[[Any], Any]] = {dict[str, str]: pairs, tuple[str, ...]: tuple}
    return {field.name: reads.get(field.kind, lambda given: given)(options[prefix + field.name]) for field in fields}


def described_service(name: str, options: Mapping[str, Any]) -> Described:
    """Return the service that the options describe. Raises: UsageError."""
    values = _values("service_", _OF_SERVICE, {f"service_{PORTS.name}": (), **options})
    if error := ports_error(values[PORTS.name], values["port"]):
        raise UsageError(f"{flag(PORTS)}: {error}")
    return describe({"name": name, **values})


def registered_checks(options: Mapping[str, Any]) -> tuple[CheckSpec, ...]:
    """Return the check that the options describe, or an empty tuple. Raises: UsageError."""
    values = _values("check_", _OFFERED, options)
    kinds = [flag(kind.target) for kind in kinds_of(values.get)]
    if len(kinds) > 1:
        raise UsageError(f"a check is of one kind: give {' or '.join(kinds)}, not both")
    if not kinds:
        idle = [flag(field) for field in _OFFERED if values[field.name] != field.setting.default]
        if idle:
            raise UsageError(f"{idle[0]} describes a check; also specify what to check, for example with --http")
        return ()
    spec = CheckSpec(**values)
    if problem := find_error(spec):
        raise UsageError(problem)
    return (spec,)
