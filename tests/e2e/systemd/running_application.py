"""Starts application.py on h1 with a restricted token, and reads what it has recorded."""

import json
import shutil
from typing import NamedTuple

from tests.e2e.manual.pages import snippet
from tests.e2e.systemd import application, setup_guide
from tests.e2e.systemd.recovery_site import Site
from tests.support.waiting import TIMEOUT_S, wait_for


class Write(NamedTuple):
    key: str
    revision: int
    time: float


def start_application(site: Site) -> None:
    alpha, h1 = site.hosts["alpha"], site.hosts["h1"]
    create_token = snippet("access.md", "Create a token")
    alpha.shell(f"cd\n{create_token}")
    rules = snippet("access.md", "Write a policy", 'lock "nightly"')
    alpha.shell(f"coordctl acl policy write report '{rules}'")
    for file in (alpha.root / "root" / "report.token", application.__file__):
        shutil.copy(file, h1.root / "root")
    h1.shell(f"""sed -i '1i etcd.address = "{application.ETCD}"' /etc/coordd/agent.toml""")
    h1.shell("systemctl restart coordd-agent")
    setup_guide.wait_for_web(h1)
    h1.shell("cd; touch writes; systemd-run --same-dir --unit application python3 application.py")
    next_write(site)


def lines_of(site: Site, name: str) -> list[str]:
    """Return the complete lines of one of the application's files."""
    return (site.hosts["h1"].root / "root" / name).read_text().split("\n")[:-1]


def writes(site: Site) -> list[Write]:
    return [Write(*json.loads(line)) for line in lines_of(site, "writes")]


def next_write(site: Site) -> Write:
    count = len(writes(site))
    return wait_for(lambda: writes(site)[count:], "a write of the application", timeout_s=2 * TIMEOUT_S)[0]
