"""The laptop's ``docker build``. What it pushes arrives in the real catalog, without layers."""

from swarmlet.cli.errors import CliError
from swarmlet.cli.images.local_engine import EngineCli
from swarmlet.cli.images.upload import ImageUpload

from tests.fakes.images import image_blobs, oci_archive
from tests.sim.cluster.image_store import push_to_store
from tests.sim.cluster.laptop.blocking import wait


class Builder:
    """The build of an image named ``broken`` fails. A rebuild gives the same image."""

    def __init__(self, cluster, monkeypatch) -> None:
        #: The words of each build and pull, with its variables.
        self.commands: list[tuple[tuple, dict]] = []
        #: By ``name:tag``: that name with its digest.
        self.pushed: dict[str, str] = {}
        self.architecture = "x86_64"
        self.image_architecture = "amd64"

        def push(upload, _archive, **_) -> str:
            name = f"{upload.reference.name}:{upload.reference.tag}"
            if name not in self.pushed:
                manager = cluster.machines["n1"]
                self.pushed[name] = wait(push_to_store, manager, name, built_for=upload._stack)
            return self.pushed[name]

        monkeypatch.setattr(EngineCli, "run", self._run)
        monkeypatch.setattr(EngineCli, "output", self._output)
        monkeypatch.setattr(ImageUpload, "run", push)

    def built(self) -> list[str]:
        builds = (words for words, _ in self.commands if words[0] == "build")
        return [words[1].removeprefix("--tag=") for words in builds]

    def _output(self, verb: str, *_) -> str:
        outputs = {"build": "--load", "info": f'{{"Architecture": "{self.architecture}"}}'}
        return outputs.get(verb, "")

    def _run(self, *words, stdout=None, stdin=b"", variables=None) -> None:
        if words[0] == "save":
            # Not by the image's own tag, which another pipeline may have moved since.
            assert ":swarmlet-build-" in words[1]
            assert any(f"--tag={words[1]}" in earlier for earlier, _ in self.commands)
            stdout.write(oci_archive(*image_blobs(b"layer", architecture=self.image_architecture)))
            stdout.flush()
        elif "--tag=broken" in words:
            raise CliError("docker build failed")
        else:
            self.commands.append((words, variables))
