"""Restarts three real containers at once with `coordctl services restart`, behind nginx.

The containers are instances on one host, because an agent registers all containers of its engine.
tests/e2e/services/test_restarts.py has several hosts.
"""

from pathlib import Path

from tests.compat.engines.hosts import Engine
from tests.compat.engines.scenario import IMAGE, remove
from tests.support.agents import AgentProcess
from tests.support.rollout import statuses_during
from tests.support.waiting import wait_for

_NAMES = ("slow1", "slow2", "slow3")
_LABELS = "-l coordd.name=web -l coordd.check.http=/ -l coordd.check.interval=2s"


def _run(name: str) -> str:
    """Return the command for a container that takes longer to start than its check's interval."""
    return f"run -d --name {name} -p 8080 {_LABELS} --entrypoint sh {IMAGE} -c 'sleep 4; exec serve {name} 8080'"


def check_rollout(engine: Engine, agent: AgentProcess, directory: Path) -> tuple[str, bool]:
    """Restart two containers, and replace the third under a new name. Return what to print, and whether
    every request succeeded."""
    for name in _NAMES:
        engine.command(_run(name))

    def ids() -> list[str]:
        return sorted(key for key, row in agent.services().items() if row.service.name == "web")

    wait_for(lambda: len(ids()) == len(_NAMES), "the containers")
    scripts = [engine.shell_line(f"restart {name}") for name in _NAMES[:2]]
    scripts.append(f"{engine.shell_line(remove(_NAMES[2]))} && {engine.shell_line(_run('slow4'))}")
    environment = agent.cluster.environment | {"COORD_SERVERS": "", "COORD_AGENT": f"ipc://{agent.socket}"}
    restarts = [
        (environment, ["services", "restart", service_id, "--drain", "5s", "--observe", "1s", "--", "sh", "-c", script])
        for service_id, script in zip(ids(), scripts, strict=True)
    ]
    directory.mkdir()
    statuses = statuses_during(directory, environment, restarts)
    engine.command(remove(*_NAMES[:2], "slow4"))
    is_right = statuses.keys() == {200}
    return f"{statuses[200]} requests" if is_right else f"FAILED: statuses {dict(statuses)}", is_right
