"""Reports of files in anonymous volumes, which are lost when their task is replaced."""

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


class AnonymousReport(ApiBody, frozen=True):
    """The files found in anonymous volumes, and the live nodes that did not answer."""

    found: tuple[AnonymousFiles, ...] = ()
    silent_nodes: tuple[str, ...] = ()


LIST_ANONYMOUS: Final = TypedRoute(
    "GET", "/swarmlet/anonymous-files", Permission.VIEW, AnonymousQuery, AnonymousReport, "0.6"
)
