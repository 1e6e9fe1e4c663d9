"""A deployment says what is wrong with a service's place for backups, or with its secret."""

import pytest
from swarmlet.control.volumes.notes import volume_warnings
from swarmlet.control.volumes.settings import require_backup_place
from swarmlet.errors import InvalidInput
from swarmlet.model import service_labels

from tests.fakes.volumes import with_volumes
from tests.fakes.world import a_secret
from tests.unit.control.volumes.cluster import deployed


def spec_with(place):
    return with_volumes("db", "rows", backup_to=place, backup_secret="key").spec


@pytest.mark.parametrize("place", ["s3://prod/a", "s3:https://s3.test"])
def test_a_new_backup_location_without_a_server_or_a_bucket_is_refused(place):
    view = deployed().store
    spec = spec_with(place)
    with pytest.raises(InvalidInput, match="write s3:https://"):
        require_backup_place(view, spec, None)
    require_backup_place(view, spec, spec)
    assert "write s3:https://" in dict(service_labels.warnings(spec))["swarmlet.backup.to"]


def test_a_server_with_a_name_of_one_word_stays_usable_in_a_cluster_that_uses_it():
    world = deployed(backup_to="s3://minio/prod", backup_secret="key")
    require_backup_place(world.store, spec_with("s3://minio/prod"), None)


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (b"export RESTIC_PASSWORD='s3cret'", ""),
        (b"s3cret", "backups fail until secret key is created anew: line 1"),
        (b"RESTIC_PASSWORD=$s3cret", "secret key can open a repository, but not create one"),
    ],
)
def test_a_secret_that_would_fail_the_first_backup_is_a_warning(data, said):
    world = deployed()
    world.secrets(a_secret(data=data))
    texts = [notice.text for notice in volume_warnings(world.store, spec_with("/b"))]
    assert [text[: len(said)] for text in texts] == ([said] if said else [])
    assert "s3cret" not in str(texts)
