"""The panel over a page: a question before something is done. Pure."""

import shlex
from collections.abc import Sequence
from typing import Final

from swarmlet.tui import actions
from swarmlet.tui.frame import input_line
from swarmlet.tui.state import DashboardState, Dialog
from swarmlet.tui.text import Line, Span, boxed, line_width, overlay, sanitize

#: Cells that a question takes at most.
WIDEST: Final = 100
#: Command lines that are shown; the others look the same.
SHOWN: Final = 3


def overlay_dialog(state: DashboardState, screen: Sequence[Line]) -> list[Line]:
    """A screen with the panel that is open, if there is one."""
    if state.dialog is None:
        return list(screen)
    width, height = state.size
    panel = _question(state.dialog, min(WIDEST, width - 4))
    left, top = (width - line_width(panel[0])) // 2, max(0, (height - len(panel)) // 2)
    return overlay(screen, panel[:height], top, max(0, left))


def _question(dialog: Dialog, width: int) -> list[Line]:
    definition = actions.ACTIONS[dialog.action]
    lines: list[Line] = [
        (Span(sanitize(text), "warn" if text[:1] == "!" else ""),) for text in dialog.told
    ]
    lines.append(())
    if dialog.field:
        label = (
            definition.prompt or f"Type {sanitize(actions.confirmation_text(dialog))} to confirm"
        )
        lines.append((Span(f"{label}: "), *input_line(dialog.field)))
        lines.append((Span(dialog.wrong, "bad"),))
    commands = actions.action_commands(dialog)
    lines += [
        (Span(f"$ swarmlet {sanitize(shlex.join(command))}", "dim"),)
        for command in commands[:SHOWN]
    ]
    if len(commands) > SHOWN:
        lines.append((Span(f"  … and {len(commands) - SHOWN} more", "dim"),))
    keys = (
        Span("enter", "key"),
        Span(f" {definition.verb.lower()}   "),
        Span("esc", "key"),
        Span(" cancel"),
    )
    return boxed(actions.dialog_title(dialog), [*lines, (), keys], width)
