"""The procedures of docs/access.md, and maintenance under access control."""

import re

from tests.e2e.manual import steps
from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.pages import secret_in, snippet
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
    assert 'key_prefix "report/"' in manual.shell(snippet(*section, "acl why").replace("ACCESSOR", accessor))
    manual.assert_works()


def test_changed_token_keeps_its_policy(manual: ManualCluster) -> None:
    accessor = steps.accessor_of(manual, manual.report_token)
    manual.shell(snippet("access.md", "Change a token").replace("ACCESSOR", accessor))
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
