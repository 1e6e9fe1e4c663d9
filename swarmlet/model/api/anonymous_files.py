"""Reports of files that are lost with their container: in anonymous volumes, and journals."""

from typing import Final

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiBody, ApiQuery, TypedRoute


class AnonymousFiles(ApiBody, frozen=True):
    service: str
    container: str
    path: str
    is_running: bool

    @property
    def saving_command(self) -> str:
        if self.is_running:
            return f"swarmlet cp {self.service}:{self.path} FOLDER"
        return f"swarmlet as-docker docker cp {self.container[:12]}:{self.path} FOLDER"


class AnonymousQuery(ApiQuery, frozen=True):
    #: The names of the services to look at, separated by commas; "" for all.
    services: str = ""
    #: Leave out the containers that a restart or a start would keep. A manager of 0.6 keeps none.
    lost_at_restart: bool = False


class AnonymousReport(ApiBody, frozen=True):
    """The files found in anonymous volumes, and the live nodes that did not answer."""

    found: tuple[AnonymousFiles, ...] = ()
    silent_nodes: tuple[str, ...] = ()


LIST_ANONYMOUS: Final = TypedRoute(
    "GET", "/swarmlet/anonymous-files", Permission.VIEW, AnonymousQuery, AnonymousReport, "0.6"
)


class LooseJournal(ApiBody, frozen=True):
    """The journal of a database that is mounted as one file. It lies in the container."""

    service: str
    node_id: str
    path: str
    journal: str

    @property
    def danger(self) -> str:
        return (
            f"{self.service} mounts only the file {self.path}, so its journal {self.journal} with "
            "the latest commits is in no copy or backup, and is lost with the container"
        )

    @property
    def advice(self) -> str:
        return (
            "while it runs and nothing writes, copy both files into a new folder with swarmlet "
            "compose cp, and mount that folder in place of the file"
        )


class JournalQuery(ApiQuery, frozen=True):
    #: The names of the services to look at, separated by commas; "" for all.
    services: str = ""


LIST_JOURNALS: Final = TypedRoute(
    "GET", "/swarmlet/loose-journals", Permission.VIEW, JournalQuery, list[LooseJournal], "0.7"
)
