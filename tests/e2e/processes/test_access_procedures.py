"""The procedures of docs/access.md, and the other guides' tasks on an agent's host under access control."""

import json
import re
from pathlib import Path

import pytest

from tests.e2e.manual import steps
from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.pages import secret_in, snippet
from tests.support.identity_provider import DISCOVERY_PATH, Signer, identity_provider, jwks
from tests.support.waiting import wait_for


def test_lost_management_token_is_replaced(manual: ManualCluster) -> None:
    section, file = ("access.md", "If the management token is lost"), manual.directory / "root.token"
    lost, manual.placeholders["OLD_ACCESSOR"] = manual.token, steps.accessor_of(manual, file)
    file.unlink()

    def reset() -> bool:
        """Return False if the leader has changed meanwhile."""
        printed = manual.run(snippet(*section)).stdout
        if not (match := re.search(r"^(\w+) [^\n]* leader\b.*reset index: (\d+)", printed, re.MULTILINE | re.DOTALL)):
            return False
        script = snippet(*section, "RESET_INDEX").replace("RESET_INDEX", match[2])
        done = manual.run(script, manual.named(match[1]))
        assert done.returncode or "the lost token stays valid" in done.stdout
        return done.returncode == 0

    wait_for(reset, "a new management token")
    manual.shell("mv ~/new-root.token ~/root.token; export COORD_TOKEN_FILE=~/root.token")
    use_lost = f"(unset COORD_TOKEN_FILE; COORD_TOKEN={lost} coordctl acl token list)"
    manual.shell(use_lost)
    manual.shell(snippet(*section, "token delete"))
    manual.shell(use_lost, status=4)
    manual.assert_works()


def test_policy_is_previewed_and_explained(manual: ManualCluster) -> None:
    section, accessor = ("access.md", "Preview and debug policies"), steps.accessor_of(manual, manual.report_token)
    assert accessor in manual.shell(snippet(*section))
    assert 'key_prefix "report/"' in manual.shell(snippet(*section, "acl why"))
    manual.assert_works()


def test_changed_token_keeps_its_policy(manual: ManualCluster) -> None:
    accessor = steps.accessor_of(manual, manual.report_token)
    manual.shell(snippet("access.md", "Change a token"))
    manual.shell(f"coordctl acl why {accessor} key:report/today write")


def test_each_kind_of_token_finds_a_service_over_http(manual: ManualCluster) -> None:
    for option in ("--service-identity", "global-read-only", "--management", "--expires-after"):
        secret = secret_in(manual.shell(snippet("access.md", "Create a token", option)))
        variables = f"unset COORD_AGENT; COORD_HTTP=http://127.0.0.1:8500 COORD_TOKEN={secret}"
        assert "web" in manual.shell(f"{variables} coordctl services list", manual.agents[0])


def test_root_takes_a_service_and_its_host_out_of_dns_without_a_token(manual: ManualCluster) -> None:
    host, observer = manual.agents[0], manual.new_agent("h2")
    observer.start()
    section = "services.md", "Take a service or host out of DNS"
    on, off = snippet(*section).splitlines()
    start = "systemctl start coordd-agent"
    for out, back in [
        (on, off),
        (on.replace(" web", ""), off.replace(" web", "")),
        ("systemctl stop coordd-agent", start),
        (snippet(*section, "leave"), start),
    ]:
        manual.shell(out, host)
        wait_for(lambda: not observer.resolve("web"), f"the effect of {out}")
        if back == start:
            wait_for(lambda: not host.running, "the agent to exit")
        manual.shell(back, host)
        wait_for(lambda: observer.resolve("web") == {host.address}, f"the return after {out}")


@pytest.mark.needs("curl")
def test_role_and_jwt_login_grant_their_policy(manual: ManualCluster, tmp_path: Path) -> None:
    host, signer = manual.agents[0], Signer("ci")
    manual.shell(snippet("access.md", "Roles"))
    of_role = (manual.directory / "tokens/carol.token").read_text().strip()
    (tmp_path / "provider").mkdir()
    with identity_provider(tmp_path / "provider") as provider:
        provider.routes[DISCOVERY_PATH] = {"issuer": provider.url, "jwks_uri": f"{provider.url}/keys"}
        provider.routes["/keys"] = jwks(signer)
        manual.placeholders |= {
            '"https://gitlab.example.com"': f'"{provider.url}"\nconfig.OIDCDiscoveryCACert = {json.dumps(provider.ca_cert)}',
            "$JWT": signer.token(iss=provider.url, aud="coordd", namespace_path="web"),
        }
        commands = snippet("access.md", "Log in with a JWT")
        assert re.findall(r"https://[\w.]+", commands) == ["https://gitlab.example.com"]
        manual.shell(commands)
        log_in = snippet("access.md", "Log in with a JWT", "curl")
        (of_login,) = re.findall(r'"SecretID":"(.+?)"', manual.shell(log_in, host))
    for secret in (of_role, of_login):
        manual.shell(f"COORD_TOKEN={secret} coordctl kv put report/today done", host)
        manual.shell(f"COORD_TOKEN={secret} coordctl kv put other done", host, status=4)


@pytest.mark.needs("curl", "dig")
def test_tagged_instance_and_prepared_query_resolve_until_they_are_removed(manual: ManualCluster) -> None:
    host = manual.agents[0]

    def wait_for_answer(line: str) -> None:
        command, _, expected = manual.translate(line).partition("# ")
        wait_for(lambda: manual.shell(command, host).strip() == expected.strip(), line)

    register, dig = snippet("services.md", "Tags and several instances").splitlines()
    manual.shell(register, host)
    wait_for_answer(dig)
    section = "services.md", "Deregister a service"
    assert "web.toml" in manual.shell(snippet(*section), host)
    wait_for_answer(dig.partition("#")[0])
    manual.shell(f"{register} --ttl 1m {snippet(*section, '--deregister-critical')}", host)

    steps.create_admin_token(manual)
    *create, dig = snippet("dns.md", "Prepared queries").splitlines()
    assert '"ID"' in manual.shell("\n".join(create), host)
    wait_for_answer(dig)

    host.kill()
    manual.shell(snippet(*section, "nodes deregister"))
    assert "h1" not in manual.shell("coordctl members; coordctl checks list; coordctl acl token list")


@pytest.mark.needs("curl")
def test_web_ui_is_enabled_in_the_existing_table(manual: ManualCluster) -> None:
    host, fetch = manual.agents[0], "curl --fail --silent 127.0.0.1:8500/ui/"
    manual.shell(fetch, host, status=22)
    manual.shell(snippet("web-ui.md", "Web UI"), host)
    wait_for(lambda: "<html" in manual.run(fetch, host).stdout, "the web UI")


def test_agent_enrols_with_a_join_token_that_was_created_by_hand(manual: ManualCluster) -> None:
    manual.shell(snippet("agents.md", "Start an agent"))
    host = manual.new_agent("h2")
    host.edit(join_token_file=manual.directory / "h2.join")
    host.start()
    manual.assert_works()
