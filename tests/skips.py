"""Count the tests that were skipped for a missing requirement.

Such a skip has a reason of the form ``needs REQUIREMENT`` or ``needs REQUIREMENT: how to get it``.
"""

import re
from collections import Counter


def describe_skips(reports) -> list[str]:
    """Return a line for each requirement that pytest's reports name, the most frequent first."""
    matches = (re.search(r"\bneeds ([^:;\n]+)", report.longrepr[2]) for report in reports)
    counts = Counter(sorted(match[1] for match in matches if match))
    lines = []
    for requirement, count in counts.most_common():
        tests = "1 skipped test, which runs" if count == 1 else f"{count} skipped tests, which run"
        lines.append(f"{tests} with {requirement}")
    return lines
