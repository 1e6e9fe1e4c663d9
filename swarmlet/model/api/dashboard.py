"""The API route that streams the cluster's state to the dashboard."""

from typing import Final

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiQuery, Lines, TypedRoute
from swarmlet.model.dashboard import Board
from swarmlet.model.since import NEWEST_FORMAT


class BoardQuery(ApiQuery, frozen=True, kw_only=True):
    #: "1" adds the problems that swarmlet 0.3 knows, and "2" those of 0.4.
    problems: str = ""
    #: With ``problems``: those of the release that reads this format of the log.
    format: str = ""
    #: A line with all rows comes first, without waiting for usage and the figures of routes.
    eager: bool = False


#: The query for all problems that this release knows.
ALL_PROBLEMS: Final = BoardQuery(problems="2", format=str(NEWEST_FORMAT))

STREAM_BOARD: Final = TypedRoute(
    "GET", "/swarmlet/board", Permission.VIEW, BoardQuery, Lines[Board], "0.1"
)
