"""The marks of rows come from the list of problems, and reach what depends on their object."""

import pytest
from msgspec.structs import replace
from swarmlet.display.cluster import ClusterModel, apply_board
from swarmlet.display.resources import (
    managers,
    networks,
    nodes,
    problems,
    routes,
    services,
    stacks,
    tasks,
)
from swarmlet.display.table import ListScope
from swarmlet.model.dashboard import Board, BoardRows, HealthSummary, ProblemList, RouteRow
from swarmlet.model.problem_groups import group_problems
from swarmlet.model.problems import ClusterProblem, ProblemKind, Severity

from tests.fakes import boards

TABLES = (services.TABLE, routes.TABLE, stacks.TABLE, nodes.TABLE, managers.TABLE)
WELL = HealthSummary(converged=True, running=1)
ROWS = BoardRows(
    nodes=(boards.node("mgr-1"), boards.node("wrk-1")),
    services=(
        boards.service("shop_web", 1, "web", health=WELL),
        boards.service("shop_pool", 1, "pool", health=WELL, main="shop_web"),
        boards.service("blog_web", 1, "web", health=WELL),
    ),
    routes=(
        RouteRow(id="route", name="shop.test", service="svc-shop_web", port=80, certificate=""),
    ),
)


def problem(ident="p", **fields):
    return ClusterProblem(id=ident, kind=ProblemKind.JOB_FAILED, object=ident, reason="r", **fields)


def cluster_with(*found, rows=ROWS):
    board = Board(at=boards.NOW, whole=True, rows=rows, problems=ProblemList(found=found))
    return apply_board(ClusterModel(), board)


def marked(cluster):
    """The marks by row, after checking that no marked row has a green cell."""
    marks = {}
    for table in TABLES:
        for row in table.rows(cluster, ListScope()):
            if mark := table.severity(cluster, row):
                assert "good" not in {column.cell(cluster, row).style for column in table.columns}
                assert table.note(cluster, row)
                marks[row.id] = mark
    return marks


@pytest.mark.parametrize("service", ["shop_web", "shop_pool"])
@pytest.mark.parametrize(
    ("severity", "mark"), [(Severity.OUTAGE, "bad"), (Severity.WARNING, "warn")]
)
def test_a_problem_marks_a_service_its_sidecar_its_route_and_its_stack(service, severity, mark):
    cluster = cluster_with(problem(service=service, stack="shop", severity=severity))
    assert marked(cluster) == dict.fromkeys(
        ("svc-shop_web", "svc-shop_pool", "route", "shop"), mark
    )


def test_without_a_listed_problem_no_row_has_a_warning_or_error_style():
    board = boards.shop()
    odd = (boards.node("wrk-8", state="down"), boards.node("mgr-9", reachable=False))
    odd += tuple(boards.node(f"wrk-{word}", availability=word) for word in ("drain", "pause"))
    rows = replace(
        board.rows,
        nodes=(*board.rows.nodes, *odd),
        services=(*board.rows.services, boards.service("held", 1, "web", update="paused")),
        networks=tuple(replace(row, taken=1 << 24) for row in board.rows.networks),
    )
    cluster = apply_board(ClusterModel(), replace(board, rows=rows, problems=ProblemList()))
    for table in (*TABLES, tasks.TABLE, networks.TABLE):
        for row in table.rows(cluster, ListScope(past=True)):
            styles = {column.cell(cluster, row).style for column in table.columns}
            assert not {table.severity(cluster, row), *styles} & {"warn", "bad"}, row


def test_a_full_network_has_the_mark_of_its_problem():
    first, *_ = (rows := boards.shop().rows).networks
    cluster = cluster_with(ClusterProblem.of(ProblemKind.NETWORK_FULL, first.name, "r"), rows=rows)
    assert [row for row in rows.networks if networks.TABLE.severity(cluster, row)] == [first]


def test_the_worst_problem_decides_the_style_of_a_row():
    risk = problem("risk", service="shop_web", severity=Severity.WARNING)
    assert marked(cluster_with(risk, problem(service="shop_pool")))["route"] == "bad"


def test_a_ready_node_is_marked_by_its_own_problems_only():
    waiting = problem("waits", service="gone", node_ids=("id-wrk-1",))
    assert marked(cluster_with(problem(node_ids=("id-mgr-1",)), waiting)) == {"id-mgr-1": "bad"}


def test_a_mark_ends_with_its_problem():
    cluster = cluster_with(problem(service="shop_web"))
    assert marked(apply_board(cluster, Board(at=boards.NOW)))
    assert not marked(apply_board(cluster, Board(at=boards.NOW, problems=ProblemList())))


def test_rows_are_marked_by_their_own_state_only_if_the_manager_is_older():
    failing = replace(ROWS.services[2], health=HealthSummary(cause="failing", reason="exit 1"))
    rows = BoardRows(services=(failing,), nodes=(boards.node("wrk-1", state="down"),))
    assert not marked(apply_board(cluster_with(rows=rows), Board(at=boards.NOW)))
    older = apply_board(ClusterModel(), Board(at=boards.NOW, whole=True, rows=rows))
    assert marked(older) == dict.fromkeys(("svc-blog_web", "blog", "id-wrk-1"), "bad")


def test_the_worst_problem_comes_first_and_its_cause_follows_it():
    cluster = cluster_with(
        problem("other"),
        problem("node", severity=Severity.WARNING),
        problem("service", caused_by=("unlisted", "node")),
        problem("route", caused_by=("service",), severity=Severity.OUTAGE),
    )
    rows = problems.problem_rows(cluster, ListScope())
    assert [row.id for row in rows] == ["route", "service", "node", "other"]
    assert ["node" in row.cause for row in rows] == [True, True, False, False]


def test_problems_that_cause_each_other_are_each_listed_once():
    groups = group_problems([problem("a", caused_by=("b",)), problem("b", caused_by=("a",))])
    assert sorted(member.id for group in groups for member in group.members) == ["a", "b"]
