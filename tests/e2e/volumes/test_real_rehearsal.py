"""Real databases are rehearsed while clients write, and each copy has all earlier writes."""

import pytest

from tests.e2e.cluster import eventually
from tests.e2e.volumes import test_real_programs
from tests.e2e.volumes.real_image import CLIENTS
from tests.e2e.volumes.test_real_programs import SERVICES, WITHIN, Shop, load_image, write_project

pytestmark = [*test_real_programs.pytestmark, pytest.mark.timeout(900)]

HOSTS = (1, 1)


def test_each_copy_has_the_earlier_writes_and_production_loses_none(hosts, tmp_path):
    image = load_image(hosts, tmp_path / "image.tar")
    hosts.use_patient_timers()
    hosts.docker("m1", "secret", "create", "backup", "-", stdin="RESTIC_PASSWORD=open sesame\n")
    (tmp_path / "backups").mkdir()
    write_project(image, tmp_path / "shop", tmp_path / "backups")
    shop = Shop(hosts, tmp_path)
    shop.compose("up", "--wait")
    shop.run("mongodb", f"{CLIENTS} mongodb_initiate")
    first = shop.identities()
    with shop.writes():
        pass
    earlier = {name: set(numbers) for name, numbers in shop.acknowledged.items()}

    with shop.writes():
        shop.compose("up", "--rehearse", "--keep")
    # The journal of a database that is mounted as one file is in its container, not in a volume.
    for name in SERVICES.keys() - {"file"}:
        program = SERVICES[name]

        def has_earlier_writes(name=name, program=program):
            return earlier[name] <= set(shop.run(f"rehearsal_{name}", program.read).stdout.split())

        eventually(has_earlier_writes, f"the copy of {name} has its data", within=WITHIN)
        assert shop.run(f"rehearsal_{name}", f"echo 1 | {program.write}").stdout.split()[-1] == "1"
        assert "1" not in shop.stored(name)
    assert not any(shop.lost().values()), shop.lost()
    assert shop.identities() == first
