"""`coordctl lock --once` over HTTP, with a token that may be unable to record the run."""

from coordd.messages.command import AclPutPolicy, AclPutToken
from coordd.processes.children import clean_environment
from tests.e2e.manual.cluster import ManualCluster
from tests.support.state.harness import hashed
from tests.support.waiting import TIMEOUT_S
from tests.unit.cli.small_cluster import coordctl

RULES = '{"lock": {"job": "write"}, "session_prefix": {"": "write"}, "key_prefix": {"job/.done": "ACCESS"}}'


def test_missing_write_permission_keeps_the_job_from_starting(manual: ManualCluster) -> None:
    for access, status in (("read", 4), ("write", 0)):
        with manual.client() as root:
            root.write(AclPutPolicy(access, RULES.replace("ACCESS", access)))
            root.write(AclPutToken(access, hashed(access), (access,)))
        environment = clean_environment(
            manual.directory,
            CONSUL_HTTP_ADDR=manual.agents[0].http,
            COORD_TOKEN=access,
            COORD_TIMEOUT_S=f"{TIMEOUT_S:g}",
        )
        line = ("lock", "job", "--ttl", "1h", "--once", "monday", "--", "sh", "-c", "echo working >&2")
        done = coordctl(*line, environment=environment)
        assert (done.returncode, "working" in done.stderr) == (status, access == "write"), done.stderr
        assert ('key_prefix "job/.done"' in done.stderr) == (access == "read")
