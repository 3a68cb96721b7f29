"""The settings of a Raft group's server, written by its parent server (`supervisor.py`)."""

from coordd.server.settings import ServerSettings
from coordd.settings.config import NAME, PUBLIC_KEY, SERVER_ADDRESS, setting, table

DIRECTORY = "groups"
"""The subdirectory of the parent's data directory that holds all group servers."""


@table
class ServerOfFirstCluster:
    address: str = setting("where it talks to clients", form=SERVER_ADDRESS)
    public_key: str = setting("public half of its key pair", form=PUBLIC_KEY)


@table
class FirstCluster:
    """The root cluster that the group belongs to."""

    name: str = setting("its name", form=NAME)
    cluster_id: str = setting("its id")
    token: str = setting("the group's secret", secret=True)
    servers: tuple[ServerOfFirstCluster, ...] = setting("its servers, or some that lead to them")


@table
class GroupSettings(ServerSettings):
    first_cluster: FirstCluster = setting("the cluster that this group belongs to")
    auto_bootstrap: bool | None = setting("the parent sets `expect` only while the group is new", default=True)
    upgrade_hold: bool = setting("a group follows its root cluster, whose hold covers it", default=False)

    @property
    def log_names(self) -> dict[str, str]:
        return {"name": self.name, "group": self.cluster_name}
