"""The table of keys: what each does, where, and in which words. Help and docs are made from it."""

from typing import Final, NamedTuple

from swarmlet.tui.state import VIEWS

#: Places by what can be under the cursor there; ``text`` is where one reads.
LISTS: Final = ("services", "nodes", "tasks", "stacks", "networks", "events", "members")
OBJECTS: Final = ("services", "nodes", "tasks", "stacks", "networks")


class Bind(NamedTuple):
    """What a key does. ``hint`` is the word in the last line, "" for what is only in the help.

    ``where``: the lists in which it works, () for everywhere. ``changes``: not with ``--readonly``.
    """

    act: str
    keys: tuple[str, ...]
    help: str
    hint: str = ""
    where: tuple[str, ...] = ()
    changes: bool = False


KEYS: Final = (
    Bind("open", ("enter",), "open the selected row", "open", LISTS),
    Bind("logs", ("l",), "show the logs", "logs", ("services", "tasks")),
    Bind("scale", ("s",), "set the number of replicas", "scale", ("services",), changes=True),
    Bind("image", ("u",), "update to another image", "update", ("services",), changes=True),
    Bind(
        "back",
        ("b",),
        "roll back to the previous version",
        "roll back",
        ("services",),
        changes=True,
    ),
    Bind("force", ("f",), "restart all tasks", "", ("services",), changes=True),
    Bind("restart", ("f",), "replace the task with a new one", "", ("tasks",), changes=True),
    Bind(
        "shell",
        ("e",),
        "open a shell in the task, on any node",
        "shell",
        ("tasks", "services"),
        changes=True,
    ),
    Bind("drain", ("D",), "move all tasks to other nodes", "drain", ("nodes",), changes=True),
    Bind(
        "activate", ("A",), "let the node run new tasks again", "activate", ("nodes",), changes=True
    ),
    Bind("promote", ("P",), "make the node a manager", "", ("nodes",), changes=True),
    Bind("demote", ("M",), "make the node a worker", "", ("nodes",), changes=True),
    Bind("lead", ("T",), "make the manager the leader", "lead", ("members", "nodes"), changes=True),
    Bind("why", ("W",), "explain why it does not run as asked", "why", ("services", "tasks")),
    Bind("describe", ("d",), "show the details", "describe", ("services", "nodes")),
    Bind("history", ("h",), "show the changes, and who made them", "", ("services",)),
    Bind("raw", ("y",), "show everything as JSON", "", OBJECTS[:3] + OBJECTS[4:]),
    Bind(
        "remove",
        ("ctrl-d",),
        "remove the selected object",
        "",
        ("services", "nodes", "stacks", "networks"),
        changes=True,
    ),
    Bind("past", ("h",), "show or hide ended tasks", "history", ("tasks",)),
    Bind("mark", ("space",), "mark the row; actions apply to all marked rows", "", LISTS),
    Bind("follow", ("f",), "follow new lines", "follow", ("text",)),
    Bind("times", ("t",), "show or hide timestamps", "times", ("text",)),
    Bind("wrap", ("w",), "wrap long lines", "wrap", ("text",)),
    Bind("filter", ("/",), "filter: words, !without, ~pattern, column=word, label=word", "filter"),
    Bind("troubled", ("ctrl-z",), "show only rows with problems", "", LISTS),
    Bind("sort", ("o",), "sort by the next column", "sort", LISTS),
    Bind("reverse", ("O",), "reverse the sort order", "", LISTS),
    Bind("wide", ("w",), "show more columns", "", LISTS),
    Bind("command", (":",), "type a command: services, task web.1, scale web", "command"),
    Bind("view", tuple(VIEWS), "show the view with this number"),
    Bind("pane", ("tab",), "go to the next list on the page"),
    Bind("leave", ("esc", "backspace"), "go back"),
    Bind("left", ("left",), "show the beginning of long lines", "", ("text",)),
    Bind("right", ("right",), "show the rest of long lines", "", ("text",)),
    Bind("up", ("up", "k"), "go up"),
    Bind("down", ("down", "j"), "go down"),
    Bind("pgup", ("pgup", "ctrl-b"), "go up one page"),
    Bind("pgdn", ("pgdn", "ctrl-f"), "go down one page"),
    Bind("first", ("home", "g"), "go to the beginning"),
    Bind("last", ("end", "G"), "go to the end"),
    Bind("freeze", ("z",), "freeze the screen, or continue"),
    Bind("save", ("ctrl-s",), "save the screen as a picture (SVG), a log as text"),
    Bind("redraw", ("ctrl-l",), "redraw the screen"),
    Bind("retry", ("r",), "connect again now, if the connection is lost"),
    Bind("help", ("?", "f1"), "show these keys", "help"),
    Bind("quit", ("q",), "quit", "quit"),
)


def written(bind: Bind) -> str:
    """The keys of an act; a long row of them by its ends."""
    keys = bind.keys
    return " ".join(keys) if len(keys) < 3 else f"{keys[0]} to {keys[-1]}"


def binds(context: str, *, readonly: bool) -> list[Bind]:
    """What keys do in a list (``text`` where one reads), the special ones first."""
    return [
        bind
        for bind in KEYS
        if (not bind.where or context in bind.where) and not (readonly and bind.changes)
    ]


def find(key: str, context: str, *, readonly: bool) -> Bind | None:
    """What a key does there."""
    return next((bind for bind in binds(context, readonly=readonly) if key in bind.keys), None)
