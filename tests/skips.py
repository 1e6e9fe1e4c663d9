"""Record the tests that were skipped for a missing requirement; scripts/test prints the total.

Such a skip has a reason of the form ``needs REQUIREMENT`` or ``needs REQUIREMENT: how to get it``.
"""

import os
import re
from pathlib import Path


def pytest_sessionfinish(session):
    """Append one line per such test to the file that ``SWARMLET_TEST_SKIPS`` names."""
    path = os.environ.get("SWARMLET_TEST_SKIPS")
    if not path or hasattr(session.config, "workerinput"):  # xdist's controller has all reports
        return
    reports = session.config.pluginmanager.get_plugin("terminalreporter").stats.get("skipped", [])
    matches = [re.search(r"\bneeds ([^:;\n]+)", report.longrepr[2]) for report in reports]
    with Path(path).open("a") as file:
        file.writelines(f"{match[1]}\n" for match in matches if match)
