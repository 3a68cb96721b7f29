"""coordctl's settings: precedence of options, variables and files, and errors that name the source."""

from contextlib import nullcontext
from pathlib import Path

import pytest

from coordd.errors import ConfigError
from coordd.settings.config import load
from coordd_cli.core.connect import Link
from coordd_cli.core.settings import CliSettings, Resolved, Server, default_agent_socket, resolve, user_file
from tests.unit.settings.examples import CONFIGS, check_strict

KEY = "rq:rM>}U?@Lns47E1%kR.o@n%FcmmsL/@{H8]yf7"
NOWHERE = Path("/nonexistent/coordctl.toml")


def write(path: Path, text: str) -> Path:
    path.write_text(text)
    return path


def test_options_override_variables_and_files(tmp_path: Path) -> None:
    system = write(
        tmp_path / "system.toml", 'output = "json"\ntimeout_s = 1\nconsistency = "stale"\nagent = "own.sock"'
    )
    user = write(tmp_path / "user.toml", "timeout_s = 2\n")
    resolved = resolve({"output": "table"}, {"COORD_TIMEOUT_S": "3", "COORD_TOKEN": ""}, user, system)
    assert resolved.settings == CliSettings(
        output="table", timeout_s=3.0, consistency="stale", agent=tmp_path / "own.sock"
    )
    assert {key: resolved.source(key) for key in ("output", "timeout_s", "consistency", "token")} == {
        "output": "option --output",
        "timeout_s": "COORD_TIMEOUT_S",
        "consistency": str(system),
        "token": "default",
    }


@pytest.mark.parametrize(
    ("options", "environ", "over_http", "token"),
    [
        ({}, {}, True, "theirs"),
        ({"agent": Path("a")}, {}, False, "theirs"),
        ({}, {"COORD_AGENT": "ipc:///a"}, False, "theirs"),
        ({}, {"COORD_SERVERS": "10.0.0.1:1@" + "k" * 40}, False, "theirs"),
        ({}, {"COORD_TOKEN": "ours"}, True, "ours"),
        ({}, {"COORD_HTTP": "http://other"}, True, "theirs"),
    ],
)
def test_consul_variables_apply_when_nothing_else_is_set(
    options: dict[str, object], environ: dict[str, str], over_http: bool, token: str
) -> None:
    consul = {"CONSUL_HTTP_ADDR": "127.0.0.1:8500", "CONSUL_HTTP_TOKEN": "theirs"}
    resolved = resolve(options, consul | environ, NOWHERE, NOWHERE)
    assert resolved.over_http is over_http
    assert resolved.read_token() == token
    assert resolved.settings.http == environ.get("COORD_HTTP", "127.0.0.1:8500")


@pytest.mark.parametrize(
    ("environ", "source"),
    [
        ({"COORD_HTTP": "h1:8501", "COORD_HTTP_CA_FILE": "/ca.pem"}, "COORD_HTTP_CA_FILE"),
        ({"CONSUL_HTTP_ADDR": "h1:8501", "COORD_HTTP_CERT_FILE": "/ann.pem"}, "COORD_HTTP_CERT_FILE"),
        ({"CONSUL_HTTP_ADDR": "h1:8501", "CONSUL_CLIENT_CERT": "/ann.pem"}, ""),
        ({"COORD_HTTP": "h1:8500", "CONSUL_CACERT": "/ca.pem"}, ""),
        ({"COORD_HTTP": "http://h1:8500", "COORD_HTTP_CA_FILE": "/ca.pem"}, ""),
        ({"COORD_HTTP": "localhost:8500", "COORD_HTTP_CA_FILE": "/ca.pem"}, ""),
        ({"COORD_HTTP": "h1:8500"}, ""),
    ],
)
def test_tls_setting_requires_a_scheme(environ: dict[str, str], source: str) -> None:
    """No request is sent."""
    resolved = resolve({}, environ, NOWHERE, NOWHERE)
    with pytest.raises(ConfigError, match=f"{source}.*https://") if source else nullcontext():
        Link(resolved).close()


@pytest.mark.parametrize(
    ("content", "own", "is_refused"),
    [("other", "", True), ("theirs\n", "", False), ("", "", False), ("other", "ours", False)],
)
def test_consul_token_variables_must_agree(tmp_path: Path, content: str, own: str, is_refused: bool) -> None:
    """No request is sent."""
    consul = {"CONSUL_HTTP_TOKEN": "theirs", "CONSUL_HTTP_TOKEN_FILE": str(write(tmp_path / "token", content))}
    resolved = resolve({}, consul | {"COORD_HTTP": "h1.invalid:1", "COORD_TOKEN": own}, NOWHERE, NOWHERE)
    with pytest.raises(ConfigError, match="unset one of them") if is_refused else nullcontext():
        Link(resolved).close()


@pytest.mark.parametrize("variable", ["CONSUL_NAMESPACE", "CONSUL_PARTITION"])
@pytest.mark.parametrize(("name", "is_refused"), [("shop", True), ("default", False), ("", False)])
def test_consul_namespace_or_partition_is_refused(variable: str, name: str, is_refused: bool) -> None:
    """No request is sent."""
    resolved = resolve({}, {variable: name, "COORD_HTTP": "h1.invalid:1"}, NOWHERE, NOWHERE)
    with pytest.raises(ConfigError, match=f"unset {variable}") if is_refused else nullcontext():
        Link(resolved).close()


def test_variable_turns_both_files_off(tmp_path: Path) -> None:
    user, system = write(tmp_path / "user", 'token = "a"'), write(tmp_path / "system", 'datacenter = "east"')
    assert resolve({}, {"COORD_IGNORE_FILES": "true"}, user, system).settings == CliSettings()
    assert resolve({}, {"COORD_IGNORE_FILES": "0"}, user, system).settings == CliSettings(token="a", datacenter="east")
    with pytest.raises(ConfigError, match="COORD_IGNORE_FILES"):
        resolve({}, {"COORD_IGNORE_FILES": "yes"}, user, system)


def test_consul_https_variables() -> None:
    consul = {
        "CONSUL_HTTP_ADDR": "10.0.0.1:8501/sub",
        "CONSUL_HTTP_SSL": "true",
        "CONSUL_HTTP_SSL_VERIFY": "false",
        "CONSUL_HTTP_AUTH": "ann:secret",
        "CONSUL_CACERT": "/ca.pem",
        "CONSUL_CAPATH": "/authorities",
        "CONSUL_CLIENT_CERT": "/ann.pem",
        "CONSUL_CLIENT_KEY": "/ann-key.pem",
        "CONSUL_TLS_SERVER_NAME": "h1",
    }
    assert resolve({}, consul, NOWHERE, NOWHERE).settings == CliSettings(
        http="https://10.0.0.1:8501/sub",
        http_auth="ann:secret",
        http_ca_file=Path("/ca.pem"),
        http_ca_dir=Path("/authorities"),
        http_cert_file=Path("/ann.pem"),
        http_key_file=Path("/ann-key.pem"),
        http_server_name="h1",
        http_verify=False,
    )
    ours = {"COORD_HTTP": "http://other", "COORD_HTTP_CA_FILE": "/own.pem", "COORD_HTTP_VERIFY": "1"}
    settings = resolve({}, consul | ours, NOWHERE, NOWHERE).settings
    assert (settings.http, settings.http_ca_file, settings.http_verify) == ("http://other", Path("/own.pem"), True)


@pytest.mark.parametrize(
    ("options", "environ", "content", "sentence"),
    [
        ({"output": "xml"}, {}, "", "option --output: output = 'xml': must be one of table, json"),
        ({"timeout_s": 0.0}, {}, "", "option --timeout: timeout_s = 0.0: must be a number from 0.05 to 3600 (s)"),
        (
            {"servers": ["1.2.3.4:1"]},
            {},
            "",
            "option --server: servers = ['1.2.3.4:1']: must be a list of strings, each ADDRESS@PUBLICKEY",
        ),
        ({}, {"COORD_OUTPUT": "xml"}, "", "COORD_OUTPUT: output = 'xml': must be one of table, json"),
        ({}, {"COORD_TIMEOUT_S": "soon"}, "", "COORD_TIMEOUT_S: timeout_s = 'soon': must be a number"),
        ({}, {}, "outptu = 1", "{file}: outptu is not a known setting; the nearest is output"),
        ({}, {}, "output = 'xml'", "{file}: output = 'xml': must be one of table, json"),
        ({"output": "json"}, {}, "output = 'xml'", "{file}: output = 'xml': must be one of table, json"),
        ({}, {}, "output", "{file}: is not valid TOML"),
    ],
)
def test_errors_name_the_source(
    tmp_path: Path, options: dict[str, object], environ: dict[str, str], content: str, sentence: str
) -> None:
    file = write(tmp_path / "user.toml", content)
    with pytest.raises(ConfigError) as caught:
        resolve(options, environ, file, NOWHERE)
    assert str(caught.value).startswith(sentence.format(file=file))


def resolved(options: dict[str, object], environ: dict[str, str]) -> Resolved:
    return resolve(options, environ, NOWHERE, NOWHERE)


def test_servers_or_agent_follow_precedence() -> None:
    servers = f"127.0.0.1:1@{KEY},[::1]:2@{KEY}"
    assert not resolved({}, {}).direct
    assert resolved({}, {"COORD_SERVERS": servers}).direct
    assert resolved({}, {"COORD_SERVERS": servers}).servers == (Server("127.0.0.1:1", KEY), Server("[::1]:2", KEY))
    assert not resolved({"agent": "/a"}, {"COORD_SERVERS": servers}).direct
    assert resolved({"servers": [servers.split(",")[0]]}, {"COORD_AGENT": "/a"}).direct
    assert resolved({}, {"COORD_AGENT": "ipc:///a"}).settings.agent == Path("/a")


def test_token_follows_precedence(tmp_path: Path) -> None:
    file = write(tmp_path / "token", "from-file\n")
    assert resolved({"token_file": str(file)}, {"COORD_TOKEN": "secret"}).read_token() == "from-file"
    assert resolved({}, {"COORD_TOKEN": "secret", "COORD_TOKEN_FILE": str(file)}).read_token() == "secret"
    assert resolved({}, {"COORD_TOKEN_FILE": str(file)}).token_source == "COORD_TOKEN_FILE"
    assert resolved({}, {}).read_token() == ""
    with pytest.raises(ConfigError, match=r"token file /nowhere \(COORD_TOKEN_FILE\) can't be read: No such file"):
        resolved({}, {"COORD_TOKEN_FILE": "/nowhere"}).read_token()


def test_token_file_may_hold_the_output_of_token_create(tmp_path: Path) -> None:
    file = write(tmp_path / "token", "accessor  a1\nsecret    from-file\n")
    assert resolved({"token_file": str(file)}, {}).read_token() == "from-file"
    assert resolved({}, {"COORD_TOKEN": "secret\r\n"}).read_token() == "secret"
    with pytest.raises(ConfigError, match="the token of COORD_TOKEN holds more than one token"):
        resolved({}, {"COORD_TOKEN": "a\nb"}).read_token()


def test_byte_order_mark_is_not_part_of_the_token(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("secret\r\n", encoding="utf-8-sig")
    assert resolved({"token_file": str(file)}, {}).read_token() == "secret"


def test_default_locations(tmp_path: Path) -> None:
    assert user_file({"HOME": "/home/a"}) == Path("/home/a/.config/coordd/coordctl.toml")
    assert user_file({"HOME": "/home/a", "XDG_CONFIG_HOME": "/x"}) == Path("/x/coordd/coordctl.toml")
    system = tmp_path / "agent.sock"
    assert default_agent_socket({}) == Path("/run/coordd/agent.sock")
    assert default_agent_socket({"XDG_RUNTIME_DIR": "/x"}, system) == Path("/x/coordd/agent.sock")
    system.touch()
    assert default_agent_socket({"XDG_RUNTIME_DIR": "/x"}, system) == system


def test_example_file_has_the_defaults() -> None:
    assert load(CliSettings, CONFIGS / "coordctl.toml") == CliSettings()
    check_strict({}, CliSettings, "")
