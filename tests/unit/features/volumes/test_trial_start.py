"""What follows when a database's service ends on the result of a trial replay."""

import pytest
from swarmlet.features.volumes.node.isolation import withheld_mounts
from swarmlet.features.volumes.node.postgres.programs import ProgramEnd
from swarmlet.features.volumes.node.postgres.trial_start import FailedStart
from swarmlet.model.specs import ContainerSpec, Mount

NO_CERTIFICATE = (
    '12:00:00 UTC [1] FATAL:  could not load server certificate file "{}": No such file'
)


@pytest.mark.parametrize(
    "output",
    [
        NO_CERTIFICATE.format("server.crt"),
        "postgres: superuser_reserved_connections (3) must be less than max_connections (2)",
    ],
)
def test_a_refusal_of_postgres_is_quoted_without_the_output_of_scripts(output):
    failure = FailedStart.of(ProgramEnd(1, f"error: hunter2\n{output}\nhunter2\n"))
    assert failure.is_refusal
    assert " ".join(output.split()).endswith(failure.reason)


def test_a_script_that_gives_up_proves_nothing():
    failure = FailedStart.of(ProgramEnd(6, "curl: could not resolve host vault"))
    assert failure == FailedStart("cut off from the network, it has ended with status 6")


def test_other_volumes_and_writable_folders_of_the_node_are_withheld():
    mounts = (
        Mount(type="volume", source="data", target="/data"),
        Mount(type="volume", source="certs", target="/certs", read_only=True),
        Mount(type="bind", source="/archive", target="/archive"),
        Mount(type="bind", source="/etc/ssl", target="/etc/ssl", read_only=True),
        Mount(type="tmpfs", target="/run"),
    )
    assert withheld_mounts(ContainerSpec(mounts=mounts), {"data": "trial"}) == list(mounts[1:3])
