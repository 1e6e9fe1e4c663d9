"""The benchmark of reading Compose files of several sizes, with ``stack config --as-compose``."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from scripts.benchmarks.figures import Figure, ratio
from scripts.benchmarks.steady import children_seconds

SIZES: Final = (1, 200, 2000)


def measure(trials: int) -> list[Figure]:
    """Measure the command's processor time. Each service has a volume and a mounted file."""
    seconds: dict[int, tuple[float, ...]] = {}
    for size in SIZES:
        with tempfile.TemporaryDirectory() as folder:
            _write_project(Path(folder), size)
            seconds[size] = tuple(_read_project(Path(folder)) for _ in range(trials))
    figures = [Figure(f"Compose file, services: {size:,}", "s", seconds[size]) for size in SIZES]
    return [*figures, ratio("Compose file, 2,000 ÷ 200 services", seconds[2000], seconds[200])]


def _write_project(folder: Path, size: int) -> None:
    lines = ["services:"]
    for number in range(size):
        (folder / f"s{number}.conf").write_text(f"number={number}\n")
        lines += [
            f"  s{number}:",
            "    image: busybox:1",
            "    volumes:",
            f"      - data{number}:/data",
            f"      - ./s{number}.conf:/etc/app.conf:ro",
        ]
    lines += ["volumes:", *(f"  data{number}:" for number in range(size))]
    (folder / "compose.yml").write_text("\n".join(["name: app", *lines, ""]))


def _read_project(folder: Path) -> float:
    nowhere = f"unix://{folder}/none.sock"
    environ = {
        "PATH": os.environ["PATH"],
        "HOME": str(folder / "home"),
        "SWARMLET_HOST": nowhere,
        "DOCKER_HOST": nowhere,
    }
    words = ("stack", "config", "--as-compose", "-c", "compose.yml")
    before = children_seconds()
    subprocess.run(
        [sys.executable, "-m", "swarmlet", *words],
        cwd=folder,
        env=environ,
        capture_output=True,
        check=True,
    )
    return children_seconds() - before
