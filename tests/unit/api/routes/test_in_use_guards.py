"""Objects that tasks or the engine still need survive a removal or a prune."""

import pytest
from swarmlet.state.commands import PutConfig, PutService

from tests.fakes.world import a_config, a_service
from tests.unit.api.http_client import ask
from tests.unit.api.routes.test_pruning import answering


async def test_a_config_cannot_be_removed_while_old_tasks_still_use_it(api, backend):
    backend.apply(*(PutConfig(config=a_config(name), expect=0) for name in ("old", "new")))
    backend.apply(PutService(service=a_service(configs=("old",)), expect=0))
    backend.work()
    version = backend.store.service("web").version
    backend.apply(PutService(service=a_service(configs=("new",)), expect=version))
    assert "is in use by tasks" in (await ask(api, "DELETE", "/configs/old")).message


async def test_a_prune_does_not_try_to_remove_the_default_networks(api, engine):
    networks = [
        {"Id": name, "Name": name, "Labels": {}, "Created": "2020-01-01T00:00:00Z"}
        for name in ("bridge", "host", "none", "unused")
    ]
    engine.scripts["/v1.41/networks"] = answering(networks)
    for network in networks:
        engine.scripts[f"/v1.41/networks/{network['Id']}"] = answering(None)
    deleted = (await ask(api, "POST", "/networks/prune")).json["NetworksDeleted"]
    assert deleted == ["unused"]


@pytest.mark.parametrize("used_as", ["app", "app:latest"])
async def test_a_prune_keeps_the_tag_latest_that_a_container_uses(api, engine, used_as):
    report = {"ImagesDeleted": [{"Untagged": "app:latest"}]}
    engine.scripts["/v1.41/containers/json"] = answering([{"Image": used_as}])
    engine.scripts["/v1.41/images/json"] = answering([{"Id": "a", "RepoTags": ["app:latest", "b"]}])
    engine.scripts["/v1.41/images/prune"] = answering(report)
    engine.scripts["/v1.41/images/a/tag"] = answering(None, 201)
    await ask(api, "POST", "/images/prune")
    assert engine.visits[-1].target == "/v1.41/images/a/tag?repo=app&tag=latest"
