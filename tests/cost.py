"""Show where the time of a test run goes: ``pytest -p tests.cost``, also with ``-n``.

A test is charged with the fixtures that are set up or torn down for it, and with the child
processes that end during it. Its processor time changes little on a busy machine. Wall time that
exceeds it on an idle machine is spent waiting for a real clock.
"""

import os
from collections import Counter

import pytest

#: How many modules and tests are listed.
ROWS = 30
_CHARGED = pytest.StashKey[float]()


def processor_seconds():
    """What this process and its ended children have used so far."""
    used = os.times()
    return used.user + used.system + used.children_user + used.children_system


def pytest_collection_finish(session):
    session.stash[_CHARGED] = processor_seconds()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Put the cost into the report, which xdist sends to the process that prints."""
    report = yield
    used = processor_seconds()
    report.processor_seconds = used - item.session.stash[_CHARGED]
    item.session.stash[_CHARGED] = used
    return report


def pytest_terminal_summary(terminalreporter):
    reports = [
        report
        for of_one_outcome in terminalreporter.stats.values()
        for report in of_one_outcome
        if hasattr(report, "processor_seconds")
    ]
    _list_dearest(terminalreporter, "modules", reports, lambda report: report.fspath)
    _list_dearest(terminalreporter, "tests", reports, _function_of)
    in_tests = sum(report.processor_seconds for report in reports)
    terminalreporter.line(
        f"processor time: {in_tests:.0f} s in tests,"
        f" {processor_seconds():.0f} s with start and collection"
    )


def _function_of(report):
    """The name of the test, without its parameters."""
    return report.nodeid.partition("[")[0]


def _list_dearest(terminal, what, reports, name_of):
    processor = Counter()
    wall = Counter()
    for report in reports:
        processor[name_of(report)] += report.processor_seconds
        wall[name_of(report)] += report.duration
    terminal.section(f"dearest {what}")
    terminal.line("processor      wall")
    for name, seconds in processor.most_common(ROWS):
        terminal.line(f"{seconds:7.1f} s {wall[name]:7.1f} s  {name}")
