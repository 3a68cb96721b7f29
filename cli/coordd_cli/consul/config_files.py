"""Read a Consul agent's configuration files and directories, in Consul's order and by its rules.

In a directory, `*.json` and `*.hcl` files are read in name order, and subdirectories are ignored.
If a setting is given twice, the last value wins. Lists are concatenated.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from coordd import limits
from coordd.errors import ConfigError
from coordd.limits.nesting import check_json
from coordd.limits.reader import read_file
from coordd.processes.file_access import is_directory, is_file
from coordd.settings.config import EncodingError, decode_text, read_text
from coordd.settings.hcl import read_hcl

_PARTS = ("service", "services", "check", "checks")
_ENDINGS = (".json", ".hcl")
_LISTS = ("watches", "segments")
"""Settings that are lists of objects. These are appended and never merged."""
_FREE = ("node_meta", "tagged_addresses", "service_ttl", "response_headers")
"""Settings with user-defined keys, whose case is preserved."""


class Instance(NamedTuple):
    """A service that a file defines, or checks of the host itself."""

    id: str
    name: str
    """Empty for checks of the host."""
    token: str
    programs: tuple[str, ...]
    """The programs that its checks run."""
    tags: tuple[str, ...] = ()


class Definitions(NamedTuple):
    file: Path
    content: Mapping[str, Any]
    text: str
    """The file's own text, or "" if the file has other settings too, or repeats a name."""

    def instances(self) -> Iterator[Instance]:
        for part, value in self.content.items():
            for block in _several(value):
                service = _plain(block)
                own = part.startswith("check")
                checks = (
                    [service]
                    if own
                    else [_plain(each) for key in ("check", "checks") for each in _several(service.get(key))]
                )
                programs = tuple(filter(None, map(_program, checks)))
                name = "" if own else str(service.get("name", ""))
                token = str(service.get("token") or "")
                tags = tuple(map(str, _several(service.get("tags"))))
                yield Instance(str(service.get("id") or name), name, token, programs, tags)

    def check_ids(self) -> Iterator[str]:
        """Yield the ids that Consul gives to the checks of this file."""
        for part, value in self.content.items():
            for block in map(_plain, _several(value)):
                if part.startswith("check"):
                    yield str(block.get("id") or block.get("checkid") or block.get("name"))
                    continue
                checks = [_plain(each) for key in ("checks", "check") for each in _several(block.get(key)) if each]
                default = f"service:{block.get('id') or block.get('name')}"
                for number, check in enumerate(checks, 1):
                    numbered = f"{default}:{number}" if len(checks) > 1 else default
                    yield str(check.get("id") or check.get("checkid") or numbered)

    def written(self, token: str) -> str:
        """Return the text for the agent's `services_dir`, with `token` for services without one."""
        if self.text and not (token and any(instance.name and not instance.token for instance in self.instances())):
            return self.text
        content = {
            part: [_with_token(block, token) for block in _several(value)] if part.startswith("service") else value
            for part, value in self.content.items()
        }
        return json.dumps(content, indent=2, ensure_ascii=False) + "\n"


class ConsulConfig(NamedTuple):
    settings: dict[str, Any]
    """The settings, by name in lower case."""
    definitions: list[Definitions]
    left_out: list[str]
    """Warnings about the directories that were not read."""
    token_errors: list[str]
    """The reasons why the tokens that Consul has saved could not be read."""


def read_directories(paths: Iterable[Path], encoding: str = "", overrides: Iterable[str] = ()) -> ConsulConfig:
    """Read these files and directories, in UTF-8 or else all in `encoding`, and then the
    texts in `overrides`, which stand for Consul's flags. Raises: ConfigError."""
    config, paths = ConsulConfig(settings={}, definitions=[], left_out=[], token_errors=[]), list(paths)
    for place in paths:
        files, inner = _files(place)
        config.left_out.extend(
            f"{directory} is not read, as in Consul: pass it explicitly to include it"
            for directory in inner
            if directory not in paths
        )
        for file in files:
            _add_file(config, file, _read(file, encoding))
    for number, text in enumerate(overrides):
        _add_file(config, Path(f"command-line-{number}.hcl"), text)
    _add_kept_tokens(config)
    return config


def _add_file(config: ConsulConfig, file: Path, text: str) -> None:
    try:
        document = read_hcl(text, join_lists=True, last_wins=True)
    except ValueError as error:
        raise ConfigError(f"{file}: can't be read: {error}") from error
    settings = {name.lower(): value for name, value in document.items() if name.lower() not in _PARTS}
    try:
        document = read_hcl(text, join_lists=True)  # as the agent reads definitions
    except ValueError:
        text = ""  # the agent refuses a repeated name, so it can't get a verbatim copy
    if definitions := {name.lower(): value for name, value in document.items() if name.lower() in _PARTS}:
        config.definitions.append(Definitions(file, definitions, "" if settings else text))
    _merge(config.settings, settings)


def _add_kept_tokens(config: ConsulConfig) -> None:
    """Add the tokens of `consul acl set-agent-token`, which replace those in its files."""
    acl = config.settings.get("acl")
    if not isinstance(acl, dict) or str(acl.get("enable_token_persistence")).lower() != "true":
        return
    if not config.settings.get("data_dir"):
        config.token_errors.append(
            "no file sets `data_dir`, so the tokens that Consul has saved there are not imported: write the value of"
            " its flag -data-dir into a file, and pass that file too"
        )
        return
    file = Path(str(config.settings["data_dir"])) / "acl-tokens.json"
    try:
        check_json(text := read_file(file, limits.CREDENTIAL_FILE).decode(), limits.CREDENTIAL_FILE)
        kept = json.loads(text)
        _merge(acl, {"tokens": {name: secret for name, secret in kept.items() if secret}})
    except FileNotFoundError:
        pass  # the agent has not been given any
    except (OSError, ValueError, AttributeError) as error:
        config.token_errors.append(f"{file} can't be read, so the agent may lack its token: {error}")


def read_certificates(directory: str) -> str:
    """Return the concatenated contents of all files in a directory. Raises: ConfigError."""
    try:
        files = sorted(file for file in Path(directory).iterdir() if is_file(file)) if directory else []
        return "".join(
            f"{read_file(file, limits.CERTIFICATE_FILE).decode('ascii').strip()}\n" for file in files
        ).rstrip()
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"the certificates in {directory} can't be read: {error}") from error


def _read(file: Path, encoding: str) -> str:
    """Return the text of a file. Raises: ConfigError."""
    try:
        text = read_text(file, "HCL or JSON", encoding)
    except ConfigError as error:
        if encoding or not isinstance(error.__cause__, EncodingError):
            raise
        raise ConfigError(
            f"{error}, or name the encoding of all files, such as --encoding cp1252 or --encoding utf-16"
        ) from error
    # A code page accepts almost any bytes, so it would silently garble the UTF-8 files of a mixed directory.
    with suppress(EncodingError):
        if encoding and decode_text(text.encode(encoding)) != text:
            raise ConfigError(
                f"{file}: is UTF-8, but --encoding {encoding} applies to all files; save the other files as UTF-8,"
                " and omit the option"
            )
    return text


def _files(place: Path) -> tuple[list[Path], list[Path]]:
    """Return the files to read, and the ignored subdirectories that contain such files. Raises:
    ConfigError."""
    if not is_directory(place):
        return [place], []
    try:
        inside = sorted(place.iterdir())
        inner = [
            item for item in inside if is_directory(item) and any(file.suffix in _ENDINGS for file in item.iterdir())
        ]
        return [item for item in inside if item.suffix in _ENDINGS and is_file(item) and item.stat().st_size], inner
    except OSError as error:
        raise ConfigError(f"{place} can't be read: {(error.strerror or str(error)).lower()}") from error


def _merge(into: dict[str, Any], more: Mapping[str, Any], *, as_written: bool = False) -> None:
    """Add settings to those that were read before. With `as_written`, keys keep their case."""
    for written, value in more.items():
        name = written if as_written else written.lower()
        known, blocks = into.get(name), _several(value)
        if name in _LISTS:
            into.setdefault(name, []).extend(blocks)
        elif blocks and all(isinstance(block, dict) for block in blocks):
            into[name] = known if isinstance(known, dict) else {}
            for part in blocks:
                _merge(into[name], part, as_written=name in _FREE)
        elif isinstance(value, list) and isinstance(known, list):
            known.extend(value)
        else:
            into[name] = value


def _several(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [] if value is None else [value]


def _plain(definition: Any) -> dict[str, Any]:
    """Return a definition with one spelling of each key: in lower case, without underscores."""
    items = definition.items() if isinstance(definition, Mapping) else ()
    return {name.lower().replace("_", ""): value for name, value in items}


def _program(check: Mapping[str, Any]) -> str:
    if check.get("dockercontainerid"):
        return "docker"
    run = check.get("args") or check.get("scriptargs") or ()
    return str(run[0]) if isinstance(run, list) and run else ""


def _with_token(service: Any, token: str) -> Any:
    if not isinstance(service, Mapping) or not token or _plain(service).get("token"):
        return service
    return {**service, "token": token}
