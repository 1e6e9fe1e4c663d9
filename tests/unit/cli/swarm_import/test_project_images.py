"""What the import of a Compose project says of the images that it stores."""

from unittest.mock import Mock

import pytest
from swarmlet.cli.service import registry
from swarmlet.cli.swarm_import.core.facts import MachineFacts
from swarmlet.cli.swarm_import.project_images import ProjectImages
from swarmlet.client.typed import decode
from swarmlet.model.api.docker.services import ApiService

from tests.fakes.import_sources import IMAGE
from tests.unit.cli.swarm_import.test_project_plan import container, plan, spec


@pytest.mark.parametrize(
    ("name", "image", "warns"),
    [
        ("blog_web", "app:latest", True),
        ("blog_web", f"app:latest@sha256:{'2' * 64}", True),
        ("blog_web", "app:2", False),
        ("shop_db", "app:latest", False),
    ],
)
def test_an_import_warns_of_other_services_that_would_get_the_image_it_pushes(
    monkeypatch, name, image, warns
):
    monkeypatch.setattr(registry, "resolve_digests", lambda *_: {})
    planned = plan(spec(), container())
    services = {name: {"Spec": {"TaskTemplate": {"ContainerSpec": {"Image": image}}}}}
    planned.survey = planned.survey._replace(
        old=MachineFacts(images={"sha256:1": IMAGE | {"Id": "sha256:1"}}),
        cluster=planned.survey.cluster._replace(services=decode(services, dict[str, ApiService])),
    )
    findings = ProjectImages(Mock(), planned, Mock(unbuilt=frozenset())).findings()
    assert any(f"{name} gets it too" in finding.text for finding in findings) is warns
