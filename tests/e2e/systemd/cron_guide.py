"""Runs docs/cron.md as an ordinary user, with the real cron."""

import re
import shlex

from tests.e2e.manual.pages import secret_in, snippet
from tests.e2e.systemd.hosts import Container
from tests.support.waiting import wait_for

PAGE = "cron.md"


def as_user(host: Container, lines: str, status: int = 0) -> str:
    return host.shell(f"runuser --login ann --command {shlex.quote(f'set -e; {lines}')} < /dev/null", status)


def set_up(alpha: Container, h1: Container) -> None:
    """Follow the page, but start the job each minute. A second crontab line stands for a second host."""
    secret = secret_in(alpha.shell(snippet(PAGE, "1. Create a token for the job")))
    h1.shell("useradd --create-home --shell /bin/bash ann")
    try_job = snippet(PAGE, "3. Try the job")
    as_user(h1, try_job, status=4)
    as_user(h1, snippet("access.md", "Save a token for a user").replace("SECRET OF THE TOKEN", secret))
    assert "report/host: version 1," in as_user(h1, try_job)
    path, line = snippet(PAGE, "4. Add the crontab line").replace("0 2 *", "* * *").splitlines()
    as_user(h1, f"printf '%s\\n' {shlex.join([path, line, line])} | crontab -")
    h1.shell("systemctl start cron")


def assert_job_runs_once(h1: Container) -> None:
    def has_one_run_per_date() -> bool:  # the test may run at midnight
        log = as_user(h1, "cat report.log || true")
        skipped_dates = set(re.findall(r"nightly: (\d{4}-\d\d-\d\d) has been done", log))
        return log.count("report/host: version") == len(skipped_dates) > 0

    wait_for(has_one_run_per_date, "one run and one skipped run", timeout_s=180)
    assert "h1" in as_user(h1, snippet(PAGE, "If the job did not run", "lock info"))
