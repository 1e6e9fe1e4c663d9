"""What a task keeps on its node, by its mounts and by the program that it runs. Pure."""

import enum
import posixpath
from typing import Final

from swarmlet.agent.core.postgres_commands import served_folder
from swarmlet.engine.core.convert import Container
from swarmlet.model.pressure import mounts_data
from swarmlet.model.volumes.labels import DATABASE
from swarmlet.rpc.core.messages import Assignment

#: The servers of other databases than PostgreSQL, as the commands of their images name them.
_SERVERS: Final = frozenset(
    {"mysqld", "mariadbd", "mongod", "redis-server", "valkey-server", "influxd", "cockroach"}
)


class DataRank(enum.IntEnum):
    """How much a task has to lose on a full disk."""

    NONE = 0
    FILES = 1
    DATABASE = 2


def has_data(task: Assignment, container: Container) -> bool:
    return mounts_data(task.spec) or not container.no_anonymous_volumes


def data_rank(task: Assignment, container: Container, program: str) -> DataRank:
    """``program`` is the name of its main process, which a start script may have replaced."""
    if not has_data(task, container):
        return DataRank.NONE
    environment = {"PGDATA": container.pgdata} if container.pgdata else {}
    is_postgres = (
        program == "postgres"
        or DATABASE.read(task.service_labels)
        or served_folder(container.argv, environment)
    )
    if is_postgres or not _SERVERS.isdisjoint(map(posixpath.basename, (program, *container.argv))):
        return DataRank.DATABASE
    return DataRank.FILES
