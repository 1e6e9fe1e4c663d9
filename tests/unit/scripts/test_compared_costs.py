"""The report that compares the costs of the checkout with those of an earlier version."""

from collections import Counter

import pytest
from scripts.benchmarks.compare import __main__ as compare
from scripts.benchmarks.compare.costs import (
    COMMITS,
    DAEMON_CALLS,
    DAEMON_TIME,
    Comparison,
    Cost,
    report,
)


@pytest.mark.parametrize(
    ("figure", "earlier", "checkout", "has_grown"),
    [
        (DAEMON_CALLS, [99, 100, 101], [109, 110, 111], True),
        (DAEMON_CALLS, [99, 100, 101], [102, 103, 104], False),
        (DAEMON_CALLS, [99, 100, 120], [109, 110, 111], False),
        (DAEMON_TIME, [99, 100, 101], [109, 110, 111], False),
        (DAEMON_TIME, [99, 100, 101], [129, 130, 131], True),
        (COMMITS, [0, 0, 0], [1, 1, 1], True),
    ],
)
def test_a_cost_is_flagged_if_it_grew_by_more_than_its_margin_and_in_every_trial(
    figure, earlier, checkout, has_grown
):
    trials = [[Cost(Counter({figure: value})) for value in side] for side in (earlier, checkout)]
    assert ("MORE" in report("old", {"a write": Comparison([figure], *trials)})) is has_grown


def test_the_report_names_the_functions_that_are_called_more_often():
    timed = Cost(Counter({DAEMON_TIME: 3}))
    earlier = Cost(Counter({DAEMON_CALLS: 100}), Counter(parse=60, route=40))
    checkout = Cost(Counter({DAEMON_CALLS: 150}), Counter(parse=120, route=30))
    work = Comparison([DAEMON_CALLS], [timed, earlier], [timed, checkout])
    assert report("old", {"a write": work}).splitlines() == [
        "work     figure          old  checkout  ratio",
        "a write  daemons: calls  100  150       1.50   MORE",
        "",
        "more calls for a write:",
        "        60  parse",
    ]


@pytest.mark.parametrize(("name", "reason"), [("none/a.json", "does not exist"), ("", "a folder")])
def test_a_file_that_cannot_take_the_results_is_refused_before_the_run(
    name, reason, tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr("sys.argv", ["compare", "--json", str(tmp_path / name)])
    monkeypatch.setattr(compare.releases, "find_commit", str)
    monkeypatch.setattr(compare.runs, "require_playground", lambda: pytest.fail("it has begun"))
    with pytest.raises(SystemExit):
        compare.main()
    assert reason in capsys.readouterr().err


def test_the_report_names_a_new_import_and_no_compiled_function():
    earlier = Counter({"cli/main.py: <module>": 1, "<built-in method builtins.len>": 10})
    added = Counter({"model/objects.py: <module>": 1, "<built-in method builtins.len>": 900})
    before, after = (
        [Cost(Counter({DAEMON_CALLS: calls.total()}), calls)]
        for calls in (earlier, earlier + added)
    )
    text = report("old", {"ls": Comparison([DAEMON_CALLS], before, after)})
    assert "new imports: model/objects.py\n" in text
    assert "builtins.len" not in text
