from pathlib import Path

import pytest
from swarmlet.features.volumes.node import files

from tests.fakes.restic import create_repository


@pytest.fixture(autouse=True)
def _quick_repositories(monkeypatch):
    """Replace ``restic init`` for a folder. All other commands are real."""
    run = files.run

    async def run_or_create(*argv, **options):
        if argv[:2] != ("restic", "init") or "--help" in argv:
            return await run(*argv, **options)
        settings = options["env"]
        if settings["RESTIC_REPOSITORY"].startswith("s3:"):
            return await run(*argv, **options)
        create_repository(Path(settings["RESTIC_REPOSITORY"]), settings["RESTIC_PASSWORD"])
        return b""

    monkeypatch.setattr(files, "run", run_or_create)
