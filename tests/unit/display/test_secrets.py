"""The dashboard shows no secret as unused that backups need."""

from unittest import mock

import msgspec
import pytest
from swarmlet.display.resources.secrets import file_table
from swarmlet.model.api.docker.files import ApiFile
from swarmlet.model.dashboard import ServiceRow


@pytest.mark.parametrize(("noun", "users"), [("secret", ("db",)), ("config", ())])
@pytest.mark.parametrize("reference", ["restic", "id-restic"])
def test_a_service_is_listed_as_a_user_of_its_backup_secret(noun, users, reference):
    fields = {"mode": "replicated", "wanted": 1, "image": "db", "version": 1, "created": 1}
    db = msgspec.convert(fields | {"id": "s", "name": "db", "backup_secret": reference}, ServiceRow)
    listed = {"ID": "id-restic", "CreatedAt": "", "Spec": {"Name": "restic"}}
    cluster = mock.Mock(services={"s": db})
    cluster.answer.return_value = [msgspec.convert(listed, ApiFile)]
    [row] = file_table(noun).rows(cluster, None)
    assert row.users == users
