"""The generated reference in docs/reference is current."""

import re

import pytest
from scripts import reference_pages
from scripts.reference_pages import log_events
from scripts.reference_pages.markdown import Undescribed, prose, table
from swarmlet.model.node_faults import Fault


def test_reference_is_current():
    pages = reference_pages.render()
    generated = filter(reference_pages.is_generated, reference_pages.FOLDER.iterdir())
    written = {path: path.read_text() for path in generated}
    outdated = sorted(path.name for path in pages | written if pages.get(path) != written.get(path))
    assert not outdated, "docs/reference is out of date: run scripts/reference"


def test_log_event_without_a_meaning_is_reported_with_the_file_to_edit(monkeypatch, tmp_path):
    (tmp_path / "kettle.py").write_text('log.info("water-boiled", degrees=100)')
    monkeypatch.setattr(log_events, "PACKAGE", tmp_path)
    with pytest.raises(Undescribed, match=r"add water-boiled to scripts/\S+/log_meanings\.py"):
        list(log_events.page())


def test_a_new_warning_must_say_which_problem_lists_it(monkeypatch, tmp_path):
    (tmp_path / "kettle.py").write_text('log.warning("kettle-dry"); log.info("water-boiled")')
    monkeypatch.setattr(log_events, "PACKAGE", tmp_path)
    monkeypatch.setattr(log_events, "MEANINGS", dict.fromkeys(("kettle-dry", "water-boiled"), ""))
    with pytest.raises(Undescribed, match=r"add kettle-dry to scripts/\S+/log_problems\.py"):
        list(log_events.page())


def test_each_fault_that_the_reference_promises_is_reported_by_some_part():
    paths = (path for path in log_events.PACKAGE.rglob("*.py") if path.name != "node_faults.py")
    source = "".join(path.read_text() for path in paths)
    assert [fault for fault in Fault if not re.search(rf"Fault\.{fault.name}\b", source)] == []


def test_help_text_stays_text_in_a_table():
    row = [prose("Like --host: a|b, <id> or\n``*``.")]
    assert table(["meaning"], [row]).splitlines()[-1] == r"| Like `--host`: a\|b, \<id> or `*`. |"
