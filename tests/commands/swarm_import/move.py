"""Runs ``swarmlet import`` from a stand-in for Docker into a real cluster of one node."""

from contextlib import contextmanager

from swarmlet.cli.swarm_import.survey import all_records


class Move:
    """``old`` has Docker's machines by their names, and ``new`` is the cluster's."""

    def __init__(self, cluster, docker, old, new) -> None:
        self.cluster = cluster
        self.docker = docker
        self.old = old
        self.new = new

    def run(self, options: str = "", status: int = 0, *, at_stop=None) -> str:
        """Run the command, and return its messages.

        ``at_stop(command)`` is called once, before the command stops a service of the cluster.
        """
        hooks = [at_stop] if at_stop else []

        def on_request(command, request) -> None:
            is_stop = repr(request).startswith("DELETE /services/") or request.path.endswith(
                "/stop"
            )
            if is_stop and hooks:
                hooks.pop()(command)

        result = self.cluster.run("import", "old", "--yes", *options.split(), on_request=on_request)
        assert result.status == status, result.out + result.err
        return result.err

    def refused(self, options: str) -> str:
        """Run a command that must fail, and must leave the cluster's containers alone."""
        journal = self.cluster.machines["n1"].engine.journal
        before = list(journal)
        printed = self.run(options, 1)
        self.cluster.sleep(5)  # a removed service's containers stop only after the command's end
        assert journal == before
        return printed

    def services(self) -> list[str]:
        return sorted(service.spec.name for service in self.cluster.world.view.services())

    @contextmanager
    def record(self):
        """The import's record. It is stored again, with what the block has changed."""
        with self.cluster.app() as app:
            [store] = all_records(app.client)
            yield store.record
            store.save()

    def done(self) -> set[str]:
        with self.record() as record:
            return record.done
