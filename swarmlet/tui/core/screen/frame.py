"""The frame around a page: header, tabs, footer, outage banner and dialogs."""

import shlex
from collections.abc import Iterator, Sequence
from typing import Final

from swarmlet.display.actions import ACTIONS
from swarmlet.display.amounts import format_count
from swarmlet.display.cells import Span
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.resources import problems
from swarmlet.display.times import local_time
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.quantities import format_age
from swarmlet.runtime.plain_text import one_line
from swarmlet.tui.core import actions, commands, keymap, navigation
from swarmlet.tui.core.line_editor import TextInput
from swarmlet.tui.core.local_lists import FORWARDS
from swarmlet.tui.core.state import VIEWS, ClickTarget, DashboardState, Dialog, KeyPressed
from swarmlet.tui.core.text import (
    Line,
    boxed,
    display_width,
    fit_line,
    justify,
    line_width,
    overlay,
    wrap_text,
)

# --- frame --------------------------------------------------------------------------------------

#: Seconds without an update after which the data is marked as old. Updates come every two.
STALE: Final = 5.0

#: A lower screen shows only the line of tabs that has the open view.
_HEIGHT_FOR_ALL_TABS: Final = 20

#: The hints that are never left out of the footer.
_FIXED_HINTS: Final = frozenset({"filter", "command", "help", "quit"})

#: The most lines of one sentence of a banner or a dialog.
_SENTENCE_LINES: Final = 4


def header(state: DashboardState) -> Line:
    """The header line: the cluster's name and health, and the age of the data."""
    width = state.size[0]
    right = (*freshness(state), Span(" "))
    left = [Span(" swarmlet ", "tab"), Span(f" {one_line(state.cluster_title)} ", "bold")]
    for part in _header_facts(state.displayed_cluster):
        if line_width(left) + line_width(right) + display_width(part.text) + 3 > width:
            break
        left += [Span("  "), part]
    return justify(left, right, width)


def _header_facts(cluster: ClusterModel) -> Iterator[Span]:
    """The header's facts about problems, managers and nodes, the most important first."""
    if found := cluster.problems.found:
        worst = max(found, key=lambda problem: problem.severity)
        yield Span(format_count(len(found), "problem"), problems.problem_severity(worst))
    if cluster.has_list and not cluster.problems.is_complete:
        yield Span("not all checked", "warn")
    ready = [node for node in cluster.nodes.values() if node.state == "ready"]
    yield _share(len(ready), len(cluster.nodes), "nodes")
    if forwards := cluster.answer(FORWARDS):
        yield Span(format_count(len(forwards), "forward"), "accent")
    managers = [node for node in cluster.nodes.values() if node.manager]
    yield _share(sum(node.reachable for node in managers), len(managers), "managers")
    leader = cluster.nodes.get(cluster.raft.leader)
    yield Span(f"★ {one_line(leader.name)}", "accent") if leader else Span("no leader", "bad")
    for availability, word in (("drain", "drained"), ("pause", "paused")):
        if inactive := sum(node.availability == availability for node in ready):
            yield Span(f"{inactive} {word}")
    if risks := {risk.kind for risk in cluster.problems.risks}:
        yield Span(f"{format_count(len(risks), 'risk')}: swarmlet status", "dim")


def _share(count: int, total: int, noun: str) -> Span:
    return Span(f"{count}/{total} {noun}", "warn" if count < total else "")


def _sentence(text: str, width: int, style: str = "") -> list[Line]:
    """Wrap a text into the lines of a box that is ``width`` cells wide."""
    return [(Span(piece, style),) for piece in wrap_text(text, width - 4, _SENTENCE_LINES)]


def freshness(state: DashboardState) -> tuple[Span, ...]:
    """The header's indicator of whether the data is live, old, frozen or disconnected."""
    time_text = local_time(state.displayed_cluster, state.displayed_cluster.at)
    silence = state.clock - state.received_at
    if state.lost:
        remaining = max(0, round(state.lost.retry_at - state.clock))
        when = f"next try in {remaining} s" if remaining else "trying"
        return (Span(f"✗ NO CONNECTION, {when}", "bad"), Span(f"  as of {time_text}", "warn"))
    if state.frozen:
        return (Span(f"‖ frozen at {time_text}", "warn"),)
    if state.cluster.stale_reason:
        return (Span("◐ NO QUORUM", "bad"), Span(f"  as of {time_text}", "warn"))
    if silence > STALE:
        return (Span(f"◐ {silence:.0f} s old", "warn"),)
    return (Span("● ", "good"), Span(time_text))


def tabs(state: DashboardState) -> tuple[list[Line], list[ClickTarget]]:
    """The lines of view tabs, or the breadcrumbs of a nested page, with their click targets."""
    width, height = state.size
    root = state.pages[0]
    if len(state.pages) > 1:
        names = [root.name.capitalize(), *(page.title for page in state.pages[1:])]
        crumbs = [
            Span(f" {one_line(' › '.join(names[:-1]))} › ", "dim"),
            Span(one_line(names[-1]), "bold"),
        ]
        return [fit_line(crumbs, width)], [
            ClickTarget(0, 0, line_width(crumbs[:1]), KeyPressed("esc"))
        ]
    rows = _tab_rows(width, root.name)
    if height < _HEIGHT_FOR_ALL_TABS:
        rows = [row for row in rows if root.name in map(VIEWS.get, row)] or rows[:1]
    lines = []
    targets = []
    for y, keys in enumerate(rows):
        spans: list[Span] = []
        for key in keys:
            start = line_width(spans)
            text = _tab_text(key)
            if VIEWS[key] == root.name:
                spans.append(Span(text, "tab"))
            else:
                spans += (Span(text[:2], "quiet"), Span(text[2:], "dim"))
            targets.append(ClickTarget(y, start, line_width(spans), KeyPressed(key)))
        lines.append(fit_line(spans, width))
    return lines, targets


def _tab_text(key: str) -> str:
    return f" {key} {VIEWS[key].capitalize()} "


def _tab_rows(width: int, open_view: str) -> list[list[str]]:
    """The keys of the views, in as many rows as their tabs need."""
    rows: list[list[str]] = [[]]
    for key, view in VIEWS.items():
        if view == "raft" and view != open_view:
            continue  # few need it, and the banner of a lost quorum names its key
        if sum(len(_tab_text(other)) for other in (*rows[-1], key)) > width:
            rows.append([])
        rows[-1].append(key)
    return rows


def footer(state: DashboardState) -> tuple[list[Line], list[ClickTarget]]:
    """The footer (a prompt, a notice or key hints), with its click targets."""
    width = state.size[0]
    if state.prompt:
        return [_prompt_line(state)], []
    if state.notice:
        half_screen = state.size[1] // 2
        texts = wrap_text(state.notice.text, width - 1, half_screen) or [""]
        return [fit_line((Span(f" {text}", state.notice.style),), width) for text in texts], []
    role = ClientRole.VIEWER if state.is_offline else state.role
    binds = [bind for bind in keymap.bindings_for(navigation.key_context(state), role) if bind.hint]
    page_binds = [bind for bind in binds if bind.action not in _FIXED_HINTS]
    global_binds = [bind for bind in binds if bind.action in _FIXED_HINTS]
    available = width - sum(map(_hint_length, global_binds))
    while sum(map(_hint_length, page_binds)) > available:
        page_binds.pop()
    spans: list[Span] = []
    targets = []
    for bind in (*page_binds, *global_binds):
        start = line_width(spans)
        spans += [Span(f" {bind.keys[0]}", "key"), Span(f" {bind.hint} ", "dim")]
        targets.append(ClickTarget(0, start, line_width(spans), KeyPressed(bind.keys[0])))
    return [fit_line(spans, width)], targets


def _hint_length(bind: keymap.KeyBinding) -> int:
    return display_width(bind.keys[0]) + len(bind.hint) + 3


def input_line(field: TextInput) -> Sequence[Span]:
    return Span(field.before), Span(field.after[:1] or " ", "caret"), Span(field.after[1:])


def _prompt_line(state: DashboardState) -> Line:
    line = [Span(f" {state.prompt}", "key"), *input_line(state.field)]
    if state.prompt == ":":
        candidates = (
            commands.completion_candidates(state, state.field.text) if state.field.text else []
        )
        line.append(Span(f"   {'  '.join(map(one_line, candidates))}", "dim"))
    elif not state.field.text:
        line.append(Span("  words, !without, ~pattern, column=word", "dim"))
    return fit_line(line, state.size[0])


def outage_banner(state: DashboardState) -> tuple[str, list[Line]] | None:
    """The title and lines of the banner for a lost connection or quorum; None without one."""
    as_of = format_age(int((state.clock - state.received_at) * 1e9))
    if state.lost:
        lines = [
            *_sentence(state.lost.why, state.size[0]),
            (
                Span(
                    f"This data is {as_of} old. The cluster continues without the dashboard.", "dim"
                ),
            ),
            (Span("r", "key"), Span(" try now   "), Span("q", "key"), Span(" quit")),
        ]
        return "No connection", lines
    if not state.cluster.stale_reason or state.hidden:
        return None
    lines = [*_sentence(state.cluster.stale_reason, state.size[0]), ()]
    lines += [
        _member_line(state.cluster, node.id)
        for node in state.cluster.nodes.values()
        if node.manager
    ]
    lines += [
        (),
        (
            Span(
                "Running tasks continue. Nothing can be changed until more than half of the", "dim"
            ),
        ),
        (Span("managers answer. If they are permanently lost, run on one that survived:", "dim"),),
        (Span("sudo swarmlet init --force-new-cluster"),),
        (Span("esc", "key"), Span(" hide this   "), Span("8", "key"), Span(" raft")),
    ]
    return "No quorum", lines


def _member_line(cluster: ClusterModel, ident: str) -> Line:
    node = cluster.nodes[ident]
    word = Span("answers", "good") if node.reachable else Span("does not answer", "bad")
    return (Span(f"{one_line(node.name):<16} {node.addr:<22} ", ""), word)


# The dialog over a page that confirms an action.

#: The greatest width of a dialog.
MAX_PANEL_WIDTH: Final = 100
#: Command lines that are shown; the others look the same.
MAX_COMMANDS_SHOWN: Final = 3


def overlay_dialog(state: DashboardState, screen: Sequence[Line]) -> list[Line]:
    """Draw the open dialog, if there is one, over the centre of a screen."""
    if state.dialog is None:
        return list(screen)
    width, height = state.size
    panel = _dialog_panel(state.dialog, state.cluster_title, min(MAX_PANEL_WIDTH, width - 4))
    left = (width - line_width(panel[0])) // 2
    top = max(0, (height - len(panel)) // 2)
    return overlay(screen, panel[:height], top, max(0, left))


def _dialog_panel(dialog: Dialog, cluster_title: str, width: int) -> list[Line]:
    definition = ACTIONS[dialog.action]
    lines: list[Line] = [(Span("In the cluster "), Span(one_line(cluster_title), "bold"))]
    for text in dialog.consequences:
        lines += _sentence(text, width, "warn" if text[:1] == "!" else "")
    lines.append(())
    if dialog.field:
        label = (
            definition.prompt or f"Type {one_line(actions.confirmation_text(dialog))} to confirm"
        )
        lines.append((Span(f"{label}: "), *input_line(dialog.field)))
        lines.append((Span(dialog.error, "bad"),))
    commands = actions.action_commands(dialog)
    for command in commands[:MAX_COMMANDS_SHOWN]:
        lines += _sentence(f"$ swarmlet {shlex.join(command)}", width, "dim")
    if len(commands) > MAX_COMMANDS_SHOWN:
        lines.append((Span(f"  … and {len(commands) - MAX_COMMANDS_SHOWN} more", "dim"),))
    keys = (
        Span("enter", "key"),
        Span(f" {definition.verb.lower()}   "),
        Span("esc", "key"),
        Span(" cancel"),
    )
    return boxed(actions.dialog_title(dialog), [*lines, (), keys], width)
