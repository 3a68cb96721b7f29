"""`coordctl validate`, which runs the real programs on the files."""

import json
from pathlib import Path

import pytest

from coordd_cli.host import validate
from tests.unit.cli.small_cluster import coordctl

pytestmark = pytest.mark.processes

Environment = dict[str, str]
KEY = "rq:rM>}U?@Lns47E1%kR.o@n%FcmmsL/@{H8]yf7"
AGENT = (
    f"address = '10.0.0.1'\nservices_dir = 'services.d'\n[[servers]]\naddress = '10.0.0.9:8311'\npublic_key = '{KEY}'\n"
)


@pytest.fixture
def etc(tmp_path: Path) -> Path:
    directory = tmp_path / "etc"
    (directory / "services.d").mkdir(parents=True)
    (directory / "agent.toml").write_text(AGENT)
    (directory / "coordctl.toml").write_text("timeout_s = 5\n")
    (directory / "services.d" / "web.toml").write_text('[[services]]\nname = "web"\n')
    return directory


def test_directory_of_settings_and_definitions(etc: Path, environment: Environment) -> None:
    def run(*paths: Path, status: int = 0) -> str:
        done = coordctl("validate", *map(str, paths), environment=environment)
        assert done.returncode == status, done
        return done.stdout + done.stderr

    assert run(etc, etc / "services.d").count("valid\n") == 3
    (etc / "services.d" / "db.json").write_text('{"service": {"name": "db", "port": "x"}}')
    for path in (etc, etc / "services.d", etc / "services.d" / "db.json"):
        assert f'{etc / "services.d" / "db.json"}: service: port = "x"' in run(path, status=2)
    (etc / "services.d" / "db.json").unlink()
    with (etc / "agent.toml").open("a") as file:
        file.write("[audit]\nfile = 'none/audit.log'\n")
    assert f"{etc / 'none'} does not exist" in run(etc, status=2)
    (etc / "coordctl.toml").write_text("\ntimeout_s = 0\n")
    assert "(line 2)" in run(etc / "coordctl.toml", status=2)
    environment["COORDD_AGENT_NODE"] = "no name"  # the environment must not affect validation
    (etc / "agent.toml").write_text(AGENT)
    assert "valid" in run(etc / "agent.toml")
    assert "does not exist" in run(etc / "other", status=2)


def test_variables_that_give_definitions_their_effect_count(etc: Path, environment: Environment) -> None:
    (etc / "agent.toml").write_text(AGENT.replace("services_dir = 'services.d'\n", ""))
    (etc / "services.d" / "host.toml").write_text('[[checks]]\nid = "a"\nname = "a"\nscript = ["true"]\n')
    for name, value in (("SERVICES_DIR", str(etc / "services.d")), ("CHECKS_SCRIPTS", "files")):
        assert coordctl("validate", str(etc), environment=environment).returncode == 2
        environment[f"COORDD_AGENT_{name}"] = value
    assert coordctl("validate", str(etc), environment=environment).returncode == 0


def test_installed_agent_gets_the_variables_of_its_unit(etc: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (etc / "env").write_text("# comment\nCOORDD_AGENT_CHECKS_SCRIPTS='files'\nSECRET=x\n")
    (etc / "systemctl").write_text(
        "#!/bin/sh\n"
        """echo 'Environment=COORDD_AGENT_CHECKS_SCRIPTS=off "COORDD_AGENT_SERVICES_DIR=/a b"'\n"""
        f"echo 'EnvironmentFiles={etc}/missing (ignore_errors=yes)'\n"
        f"echo 'EnvironmentFiles={etc}/env (ignore_errors=no)'\n"
    )
    (etc / "systemctl").chmod(0o700)
    monkeypatch.setenv("PATH", str(etc))
    assert validate.agent_variables(etc / "agent.toml") == {}
    monkeypatch.setattr(validate, "ETC", etc)
    expected = {"COORDD_AGENT_CHECKS_SCRIPTS": "files", "COORDD_AGENT_SERVICES_DIR": "/a b"}
    assert validate.agent_variables(etc / "agent.toml") == expected
    (etc / "systemctl").unlink()
    assert validate.agent_variables(etc / "agent.toml") == {}


def test_server_file_is_recognized_by_its_content(etc: Path, environment: Environment) -> None:
    key = etc / "server.key"
    assert coordctl("keygen", "generate", "--out", str(key), environment=environment).returncode == 0
    file = etc / "alpha.toml"
    file.write_text(
        "name = 'alpha'\ncluster_name = 'c'\ndata_dir = 'data'\nkey_file = 'server.key'\nraft_address = '10.0.0.1:8310'\n"
        f"client_address = '10.0.0.1:8311'\n[[servers]]\nname = 'alpha'\nraft_address = '10.0.0.1:8310'\n"
        f"client_address = '10.0.0.1:8311'\npublic_key = '{KEY}'\n"
    )
    options = ("validate", str(file), "-o", "json")
    done = coordctl(*options, environment=environment)
    assert json.loads(done.stdout) == [{"file": str(file), "faults": [], "warnings": []}], done
    key.unlink()
    done = coordctl(*options, environment=environment)
    assert (done.returncode, json.loads(done.stdout)[0]["faults"]) == (
        2,
        [f"key file {key} can't be read: No such file or directory"],
    )


def test_all_errors_of_a_server_file_are_reported_and_files_can_be_skipped(environment: Environment) -> None:
    """A laptop or a CI job has no key file, so `--no-files` skips that check."""
    file = Path(__file__).parents[4] / "configs" / "server.toml"
    done = coordctl("validate", str(file), environment=environment)
    assert done.returncode == 2
    assert "can't be read" in done.stderr
    assert "public key of alpha is still the example placeholder" in done.stderr
    done = coordctl("validate", "--no-files", str(file), environment=environment)
    assert ("can't be read" in done.stderr, "example placeholder" in done.stderr) == (False, True)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('[[service]]\nname = "web"\n', "the nearest is services"),
        ('name = "web"\n', "the nearest is services[].name"),
        ("[[services]]\nname = \u201cweb\u201d\n", "curly quote"),
        ("[[services]]\nname =\u00a0'web'\n", "no-break space"),
        ('```toml\n[[services]]\nname = "web"\n```\n', "Markdown"),
    ],
)
def test_error_in_a_services_file_names_its_cause(
    text: str, message: str, tmp_path: Path, environment: Environment
) -> None:
    file = tmp_path / "web.toml"
    file.write_text(text, encoding="utf-8")
    done = coordctl("validate", str(file), environment=environment)
    assert (done.returncode, message in done.stderr) == (2, True), done.stderr


def test_warnings_are_printed_and_leave_the_file_valid(etc: Path, environment: Environment) -> None:
    file = etc / "services.d" / "a.hcl"
    file.write_text('service { name = "a.b", socket_path = "/s" }\nports { dns = 53 }\n')
    (etc / "token").write_text("secret")
    (etc / "token").chmod(0o644)
    (etc / "agent.toml").write_text("token_file = 'token'\n" + AGENT.replace("10.0.0.1", "0.0.0.0"))
    done = coordctl("validate", str(etc / "agent.toml"), environment=environment)
    assert (done.returncode, done.stdout) == (0, f"{etc / 'agent.toml'}: valid\n")
    expected = (
        f"{etc / 'token'} has mode 0644",
        f"{file}: only services and checks are read; ignoring ports",
        f"{file}: service: ignoring socket_path",
        f"{file}: DNS can't find 'a.b'",
    )
    for line, start in zip(done.stderr.splitlines(), expected, strict=True):
        assert line.startswith(f"warning: {start}")
    (report,) = json.loads(coordctl("validate", str(file), "-o", "json", environment=environment).stdout)
    assert (report["faults"], len(report["warnings"])) == ([], 3)


def test_initial_files_only_cause_warnings(tmp_path: Path, environment: Environment) -> None:
    (config := tmp_path / "server.toml").write_text(
        f'name = "s1"\ncluster_name = "prod"\ndata_dir = "data"\nsecret = "{"0" * 64}"\njoin = ["s1"]\nexpect = 1\n'
        'initial_acl.management_token_file = "missing"\n'
        'initial_acl.tokens = [{name = "a", token_file = "null", rules_file = "typo"},'
        ' {name = "b", token_file = "short", rules_file = "unclosed"}]\n'
    )
    files = {"null": "null", "typo": 'key-prefix "" { policy = "deny" }', "short": "r00t", "unclosed": 'key "x {'}
    for name, text in files.items():
        (tmp_path / name).write_text(text)

    def warnings(*options: str) -> list[str]:
        done = coordctl("validate", str(config), *options, environment=environment)
        assert (done.returncode, done.stdout) == (0, f"{config}: valid\n"), done
        return done.stderr.splitlines()

    for name, warning in zip(["missing", *files], warnings(), strict=True):
        assert "warning: initial_acl." in warning
        assert str(tmp_path / name) in warning
    assert not (tmp_path / "data").exists()
    assert not warnings("--no-files")
    (tmp_path / "data" / "high_water").mkdir(parents=True)  # unreadable even for root
    assert "if this server already belongs to a cluster" in warnings()[-1]
