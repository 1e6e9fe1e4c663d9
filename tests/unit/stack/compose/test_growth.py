"""The work of rewriting a Compose file grows with the file's size, counted in function calls."""

import cProfile

import pytest

from tests.unit.stack.compose.rewritten import rewritten


def calls_to_rewrite(folder, count, mount):
    lines = ["volumes: {shared: {}}", "services:"]
    for number in range(count):
        (folder / f"{number}.conf").write_text("text")
        lines.append(f"  s{number}: {{image: app, volumes: ['{mount.format(number)}']}}")
    with cProfile.Profile() as profile:
        rewritten(folder, "\n".join(lines))
    return sum(entry.callcount for entry in profile.getstats())


@pytest.mark.parametrize("mount", ["./{}.conf:/etc/app.conf:ro", "./data{}:/data", "shared:/data"])
def test_four_times_the_services_take_about_four_times_the_calls(tmp_path, mount):
    calls_to_rewrite(tmp_path, 1, mount)  # the first call also loads the schema
    few = calls_to_rewrite(tmp_path, 15, mount)
    assert calls_to_rewrite(tmp_path, 60, mount) < 4.2 * few
