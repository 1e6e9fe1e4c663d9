"""A playground whose daemons are forked, which saves two thirds of the cost of their start."""

import os
import subprocess
from pathlib import Path

from swarmlet.playground import cgroups, commands, provision
from swarmlet.playground.playground import Playground

from tests.forking import Forked


class QuickPlayground(Playground):
    """Only the usual daemon is forked. Another program in its place starts as on a real host."""

    def _start_daemon(self, name):
        if self.record.daemon != provision.DAEMON:
            super()._start_daemon(name)
            return
        host, paths = self._find(name)
        paths.state_dir.mkdir(parents=True, exist_ok=True)
        for stale in (paths.socket, paths.daemon_pidfile):
            stale.unlink(missing_ok=True)
        options = commands.daemon_command((), paths, self.record.advertised(host))
        places = (cgroups.create(paths.processes_cgroup), paths.daemon_pidfile, paths.data_dir)
        waiting, _ = self.command_on(name, ["sh", "-c", "echo $$; read -r _"])
        with (
            subprocess.Popen(waiting, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as neighbour,
            Path(os.devnull).open("rb") as nothing,
            paths.log.open("ab") as log,
        ):
            Forked(
                "tests.e2e.forked_daemon",
                *map(str, (int(neighbour.stdout.readline()), *places, *options)),
                streams=(nothing, log, log),
                environ=provision.daemon_environ(),
                # Managers must reach the same state, though their sets have different orders.
                family=name == "m2",
            ).close()
            program = provision._Program("daemon", paths.daemon_pidfile, paths.log, paths.socket)
            program.wait_ready(paths, provision.DAEMON_WITHIN)
