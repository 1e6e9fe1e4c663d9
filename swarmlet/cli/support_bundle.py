"""``system support-bundle``: one archive for whoever helps, without anything that is secret.

What is in it is chosen and cleaned by :mod:`swarmlet.cli.redaction`. Whatever cannot be had is left
out and said: a bundle is made when things are broken.
"""

import datetime as dt
import io
import json
import subprocess
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click

from swarmlet.cli import doctor, redaction, stats
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.options import FILE
from swarmlet.cli.output import check_writable, write_private_file
from swarmlet.cli.problems import CliError

Json = Any

#: Lines of the daemon's log: a bad night, and a file that can be mailed.
LOG_LINES: Final = 5000

_README: Final = """\
Information about this cluster, collected by `swarmlet system support-bundle`.

Left out or replaced by (hidden): values of variables and labels, commands of tasks, options of
drivers, secrets and configs, tokens, keys, logins. Included are addresses, and the names of nodes,
services, images and variables.

{}
"""


@click.command(
    "support-bundle",
    epilog=example(
        "sudo swarmlet system support-bundle trouble.tar.gz",
        "sudo swarmlet system support-bundle --log /var/log/swarmletd.log trouble.tar.gz",
    ),
)
@click.option(
    "--log",
    metavar="FILE",
    help="The daemon's log file, if its log is not in the system's journal.",
)
@click.argument("file", type=FILE)
@pass_app
def bundle(app: App, file: str, log: str | None) -> None:
    """Collect information for support in FILE: states, errors, settings and the end of the log.

    The file contains no secrets, tokens, keys or values of variables. Check it before you send it.
    """
    path = check_writable(file)
    collected, missing = _Collector(app, log).collect()
    summary = "\n".join(f"missing: {part}" for part in missing) or "Nothing is missing."
    collected = {"README.txt": _README.format(summary), **collected}
    write_private_file(path, _archive(collected, now=dt.datetime.now(dt.UTC)))
    for part in missing:
        app.warn(f"missing in the bundle: {part}")
    app.out(file)


def _archive(files: dict[str, str], *, now: dt.datetime) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        for name, text in files.items():
            data = text.encode(errors="replace")
            entry = tarfile.TarInfo(f"swarmlet-support/{name}")
            entry.size, entry.mtime, entry.mode = len(data), int(now.timestamp()), 0o600
            archive.addfile(entry, io.BytesIO(data))
    return packed.getvalue()


class _Collector:
    """Asks the daemon, one part after the other."""

    def __init__(self, app: App, log: str | None) -> None:
        self._app = app
        self._log = log
        self._missing_parts: list[str] = []
        self._cleaner = redaction.Redactor(())

    def collect(self) -> tuple[dict[str, str], list[str]]:
        """The files by name, and what could not be had."""
        private: list[str] = []
        for name, ask in (("services", self._services), ("containers", self._containers)):
            document = self._try(
                f"the removal of values of {name} from texts (check log.txt before you send it)",
                ask,
            )
            private += redaction.private_values(document)
        self._cleaner = redaction.Redactor(private)
        parts: dict[str, Callable[[], str]] = {
            "version.json": lambda: self._answer("/version"),
            "info.json": lambda: self._answer("/info"),
            "cluster.json": lambda: self._answer("/swarm"),
            "nodes.json": lambda: self._answer("/nodes"),
            "services.json": lambda: self._answer("/services"),
            "tasks.json": lambda: self._answer("/tasks"),
            "networks.json": lambda: self._answer("/networks"),
            "raft-and-events.json": self._board,
            "network-plan.txt": self._plan,
            "findings.txt": self._findings,
            "metrics.txt": self._metrics,
            "settings.json": self._settings,
            "log.txt": self._log_end,
        }
        files = {name: self._try(name, make) for name, make in parts.items()}
        return {name: text for name, text in files.items() if text}, self._missing_parts

    def _try(self, part: str, make: Callable[[], Json]) -> Json:
        try:
            return make()
        except Exception as exc:  # noqa: BLE001 - a daemon that talks nonsense is what it is for
            self._missing_parts.append(
                self._cleaner.redact_text(f"{part}: {str(exc) or repr(exc)}")
            )
            return None

    def _services(self) -> Json:
        return [self._app.client.get("/services"), self._app.client.get("/nodes")]

    def _containers(self) -> Json:
        """This node's own: the log may quote them, and a worker knows of no service."""
        containers = self._app.client.get("/containers/json", {"all": "1"})
        return [
            self._app.client.find(f"/containers/{container['Id']}/json") for container in containers
        ]

    def _answer(self, path: str) -> str:
        redacted = redaction.redact(self._app.client.get(path))
        return json.dumps(self._cleaner.redact_tree(redacted), indent=1)

    def _board(self) -> str:
        board = next(iter(stats.stream_boards(self._app)))
        events = [
            {**event, "text": self._cleaner.redact_text(event["text"])}
            for event in board.get("events", ())
        ]
        excerpt = {"doubt": board.get("doubt", ""), "raft": board.get("raft"), "events": events}
        return json.dumps(excerpt, indent=1)

    def _plan(self) -> str:
        plan = self._app.client.get("/swarmlet/network/plan")
        return self._cleaner.redact_text(f"failure: {plan['Failure'] or 'none'}\n\n{plan['Text']}")

    def _findings(self) -> str:
        return self._cleaner.redact_text(
            "\n".join("\t".join(finding) for finding in doctor.check_hosts(self._app))
        )

    def _metrics(self) -> str:
        pieces = self._app.client.stream("/swarmlet/metrics")
        return self._cleaner.redact_text(b"".join(pieces).decode(errors="replace"))

    def _settings(self) -> str:
        """By the file alone: flags and variables are the unit's."""
        from swarmlet import config

        loaded = config.load({}, {}, config.DEFAULT_FILE)
        values = {name: getattr(loaded.config, name) for name in loaded.sources}
        return json.dumps({"settings": values, "from": loaded.sources}, indent=1)

    def _log_end(self) -> str:
        if self._log is not None:
            text = Path(self._log).read_text(errors="replace")
        else:
            argv = ["journalctl", "-u", "swarmletd", "-n", str(LOG_LINES), "--no-pager", "-q"]
            done = subprocess.run(argv, capture_output=True, text=True, check=False)  # noqa: S603
            if done.returncode != 0:
                raise CliError(f"journalctl says: {done.stderr.strip()}")
            if not done.stdout:
                raise CliError(
                    "the journal has no lines of swarmletd; use --log FILE for another log"
                )
            text = done.stdout
        return self._cleaner.redact_text("\n".join(text.splitlines()[-LOG_LINES:]))
