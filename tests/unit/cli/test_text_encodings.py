"""Every reader of text accepts UTF-8, and refuses another encoding with the cause and the remedy."""

import sys
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
import typer

from coordd.access.token_file import read_secret
from coordd.errors import ConfigError
from coordd.settings.config import read_toml
from coordd.transport.security import generate, load_key_file, read_cluster_secret
from coordd_cli import datacenters
from coordd_cli.consul import commands as imports
from coordd_cli.consul.config_files import read_directories
from coordd_cli.core.call import UsageError
from coordd_cli.core.parsing import values
from coordd_cli.keys.sync.source import read_source
from coordd_cli.setup.host import read_input
from coordd_cli.watching.templates import ConsulTemplate, Template

Reader = Callable[[Path], object]


def read_ticket(path: Path) -> str:
    with path.open() as file, pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "stdin", file)
        return read_input("ticket")


def render_jinja(path: Path) -> str:
    return Template(path).render(lambda query: None).text


def render_consul(path: Path) -> str:
    return ConsulTemplate(path, str).render(lambda query: None).text


PAIR = generate()
INVITATION = datacenters.Invitation("dc1", "id", ["a:1@key"], "secret", expires=2**40)
READERS: dict[str, tuple[Reader, str]] = {
    "settings": (read_toml, 'a = "b"'),
    "token": (lambda path: read_secret(path, "token"), "secret"),
    "Consul's token": (imports.consul_secret, "secret"),
    "key pair": (load_key_file, f"public = '{PAIR.public}'\nsecret = '{PAIR.secret}'"),
    "cluster secret": (lambda path: read_cluster_secret(path).pair, "0f" * 32),
    "invitation": (datacenters._read, msgspec.json.encode(INVITATION).decode()),
    "argument": (lambda path: values.read_text(f"@{path}"), "text"),
    "ticket": (read_ticket, "text"),
    "Jinja2": (render_jinja, "text"),
    "consul-template": (render_consul, "text"),
    "kv sync": (lambda path: read_source(path).values, 'a = "b"'),
    "Consul's settings": (lambda path: read_directories([path]).settings, 'a = "b"'),
}


def saved(directory: Path, text: str, encoding: str, newline: str = "\n") -> Path:
    path = directory / "file.toml"
    path.write_text(text + "\n", encoding=encoding, newline=newline)
    path.chmod(0o600)
    return path


@pytest.mark.parametrize("name", READERS)
def test_byte_order_mark_and_crlf_do_not_change_the_result(tmp_path: Path, name: str) -> None:
    read, text = READERS[name]
    assert read(saved(tmp_path, text, "utf-8-sig", "\r\n")) == read(saved(tmp_path, text, "utf-8"))


@pytest.mark.parametrize("name", READERS)
@pytest.mark.parametrize(
    ("encoding", "suffix", "cause"),
    [
        ("utf-16", "", "line 1 has the byte 0xf[ef]"),
        ("utf-16-le", "", "line 1 has a zero byte, as in UTF-16"),
        ("utf-16-be", "", "line 1 has a zero byte, as in UTF-16"),
        ("latin-1", "\n# é", "line [23] has the byte 0xe9"),
    ],
)
def test_another_encoding_is_refused(tmp_path: Path, name: str, encoding: str, suffix: str, cause: str) -> None:
    read, text = READERS[name]
    message = f"expected UTF-8, but {cause}; save the file as UTF-8"
    with pytest.raises((ConfigError, UsageError, typer.BadParameter), match=message):
        read(saved(tmp_path, text + suffix, encoding))


def test_invalid_byte_after_a_byte_order_mark_is_located(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(b"\xef\xbb\xbf#\n\xe9")
    with pytest.raises(ConfigError, match="line 2 has the byte 0xe9"):
        read_toml(tmp_path / "a")


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16", "utf-16-be", "utf-8"])
def test_import_decodes_with_the_named_encoding(tmp_path: Path, encoding: str) -> None:
    assert read_directories([saved(tmp_path, 'a = "é"', encoding)], encoding).settings == {"a": "é"}


def test_import_does_not_replace_invalid_bytes(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="expected UTF-8, but line 1 has the byte 0xe9"):
        read_directories([saved(tmp_path, 'a = "é"', "cp1252")], "utf-8")


def test_import_suggests_the_encoding_option(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="--encoding cp1252"):
        read_directories([saved(tmp_path, 'a = "é"', "cp1252")])


def test_import_does_not_garble_utf_8_with_the_named_encoding(tmp_path: Path) -> None:
    assert read_directories([saved(tmp_path, 'a = "e"', "utf-8")], "cp1252").settings == {"a": "e"}
    with pytest.raises(ConfigError, match="is UTF-8, but --encoding cp1252 applies to all files"):
        read_directories([saved(tmp_path, 'a = "é"', "utf-8")], "cp1252")


@pytest.mark.parametrize("name", ["nonsense", "hex"])
def test_import_refuses_an_unknown_encoding(name: str) -> None:
    with pytest.raises(UsageError, match="there is no such encoding"):
        imports._known_encoding(name)


def test_file_function_includes_bytes_but_refuses_utf_16(tmp_path: Path) -> None:
    part = tmp_path / "part"
    template = ConsulTemplate(saved(tmp_path, f'{{{{ file "{part}" | base64Encode }}}}', "utf-8"), str)
    for content in (b"\xe9\0\r\n", b"\xef\xbb\xbf\xe9\0\r\n"):
        part.write_bytes(content)
        assert template.render(lambda query: None).text == "6QANCg==\n"
    part.write_text("a", encoding="utf-16")
    assert "part: is UTF-16; save the file as UTF-8" in template.render(lambda query: None).fault
