"""The dashboard's state, messages and effects. Pure."""

from typing import Final, NamedTuple

import msgspec

from swarmlet.model.board import Board, BoardRow
from swarmlet.tui.core.cluster import ClusterModel
from swarmlet.tui.core.line_editor import TextInput
from swarmlet.tui.core.table import ListScope, Viewport

#: Views by the key that leads to them.
VIEWS: Final = {
    "1": "overview",
    "2": "nodes",
    "3": "services",
    "4": "tasks",
    "5": "stacks",
    "6": "networks",
    "7": "events",
    "8": "raft",
}


class Pane(msgspec.Struct, frozen=True, kw_only=True):
    """A list on a page: whose rows, how it is looked at, and what came out of it.

    ``wants`` are the widths of its columns' texts, ``height`` how many rows were shown last.
    """

    table: str
    scope: ListScope = ListScope()
    sought: str = ""
    troubled: bool = False
    look: Viewport = Viewport(cursor=0)
    rows: tuple[BoardRow, ...] = ()
    wants: tuple[int, ...] = ()
    height: int = 1

    @property
    def row(self) -> BoardRow | None:
        """The row under the cursor."""
        return self.rows[self.look.cursor] if self.rows else None


class PagerLine(msgspec.Struct, frozen=True):
    """A line to be read. ``who`` says it, if that is more than one."""

    text: str
    who: str = ""
    time: str = ""
    err: bool = False


class Pager(msgspec.Struct, frozen=True, kw_only=True):
    """Text on a page. ``number`` tells a log from the one that was read before it.

    ``top`` is the first line to show, -1 for the end, whatever comes; ``first`` and ``height`` are
    what was shown last. ``speakers`` are in the order in which they began to speak.
    """

    number: int = 0
    lines: tuple[PagerLine, ...] = ()
    speakers: tuple[str, ...] = ()
    sought: str = ""
    top: int = 0
    left: int = 0
    first: int = 0
    height: int = 1
    times: bool = False
    wrap: bool = False
    #: Why nothing more comes; "" while something may.
    ended: str = ""


class Page(msgspec.Struct, frozen=True, kw_only=True):
    """A view, or what one opened in it: ``scope`` is what it is about."""

    name: str
    scope: ListScope = ListScope()
    title: str = ""
    panes: tuple[Pane, ...] = ()
    focus: int = 0
    reader: Pager | None = None


class Dialog(msgspec.Struct, frozen=True, kw_only=True):
    """A question before something is done: ``action`` to ``rows`` (:mod:`.actions`)."""

    action: str
    rows: tuple[BoardRow, ...]
    told: tuple[str, ...]
    field: TextInput | None = None
    wrong: str = ""


class Notice(msgspec.Struct, frozen=True):
    """A line for the user, until a time (of the state's clock)."""

    text: str
    style: str
    until: float


class Disconnected(msgspec.Struct, frozen=True):
    """There is no connection; ``again`` is when the next one is tried."""

    why: str
    again: float


class DashboardState(msgspec.Struct, frozen=True, kw_only=True):
    """Everything. ``clock`` counts seconds, ``heard`` is when the last line of the board came.

    The last of ``pages`` is shown, the others are the way back; ``left`` are views as they were
    left, by name. ``frozen`` is the cluster that is shown while the screen stands still.
    """

    size: tuple[int, int] = (80, 24)
    clock: float = 0.0
    heard: float = 0.0
    lost: Disconnected | None = None
    cluster: ClusterModel = ClusterModel()
    frozen: ClusterModel | None = None
    pages: tuple[Page, ...] = ()
    left: dict[str, Page] = {}
    #: What is typed at the bottom: ``/`` a filter, ``:`` a command.
    prompt: str = ""
    field: TextInput = TextInput()
    dialog: Dialog | None = None
    notice: Notice | None = None
    #: The panel about a lost quorum was seen and hidden.
    hidden: bool = False
    readonly: bool = False
    readers: int = 0

    @property
    def page(self) -> Page:
        """What is shown."""
        return self.pages[-1]

    @property
    def displayed_cluster(self) -> ClusterModel:
        """The cluster that is shown."""
        return self.frozen or self.cluster

    @property
    def is_offline(self) -> bool:
        """Whether nothing can be changed now, and what is shown may be old."""
        return bool(self.lost or self.cluster.doubt)


# -- what happens ----------------------------------------------------------------------------------


class KeyPressed(msgspec.Struct, frozen=True):
    """A key by name: ``a``, ``A``, ``space``, ``up``, ``ctrl-s``, ``f1``."""

    name: str


class Pasted(msgspec.Struct, frozen=True):
    """Text from the clipboard."""

    text: str


class RowClicked(msgspec.Struct, frozen=True):
    """A row of a pane was clicked on."""

    pane: int
    row: int


class Resized(msgspec.Struct, frozen=True):
    """The terminal has so many columns and lines."""

    width: int
    height: int


class Ticked(msgspec.Struct, frozen=True):
    """A second is over."""

    clock: float


class BoardReceived(msgspec.Struct, frozen=True):
    """A line of the board."""

    board: Board
    clock: float


class Rendered(msgspec.Struct, frozen=True):
    """What was drawn: the first row and the number of rows of each pane, or of the text."""

    windows: tuple[tuple[int, int], ...]


class ActionFinished(msgspec.Struct, frozen=True):
    """An action is over."""

    text: str
    ok: bool


class LinesReceived(msgspec.Struct, frozen=True):
    """More lines for the reader of that number; ``ended`` if they are the last."""

    number: int
    lines: tuple[PagerLine, ...]
    ended: str = ""


DashboardMessage = (
    KeyPressed
    | Pasted
    | RowClicked
    | Resized
    | Ticked
    | BoardReceived
    | Disconnected
    | Rendered
    | ActionFinished
    | LinesReceived
)


class ClickTarget(NamedTuple):
    """Cells of a line on the screen, and what a click on them means."""

    y: int
    left: int
    right: int
    message: DashboardMessage


# -- what is asked for -----------------------------------------------------------------------------


class RunCommands(msgspec.Struct, frozen=True):
    """Run command lines of swarmlet, one after the other, and say what came of it."""

    commands: tuple[tuple[str, ...], ...]


class RunInTerminal(msgspec.Struct, frozen=True):
    """Give the terminal to a command line of swarmlet. ``pause``: let its output be read."""

    command: tuple[str, ...]
    pause: bool = True


class CaptureCommand(msgspec.Struct, frozen=True):
    """Read what a command line of swarmlet prints."""

    number: int
    command: tuple[str, ...]


class FollowLog(msgspec.Struct, frozen=True):
    """Read the log of a service or a task."""

    number: int
    kind: str
    id: str


class StopLog(msgspec.Struct, frozen=True):
    """Read no log any more."""


class SaveFile(msgspec.Struct, frozen=True):
    """Save text in a file, or if there is none, a picture of the screen."""

    name: str
    text: str = ""


class Redraw(msgspec.Struct, frozen=True):
    """Draw everything anew: something else wrote on the screen."""


class Reconnect(msgspec.Struct, frozen=True):
    """Try now to connect."""


class Quit(msgspec.Struct, frozen=True):
    """Leave."""


Effect = (
    RunCommands
    | RunInTerminal
    | CaptureCommand
    | FollowLog
    | StopLog
    | SaveFile
    | Redraw
    | Reconnect
    | Quit
)
