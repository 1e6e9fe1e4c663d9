"""Updates by users and writes of the autoscaler do not conflict."""

import pytest
from swarmlet.api.routes import port_conflicts
from swarmlet.cli.common.services import format_replicas
from swarmlet.cli.stacks.changes import DesiredService
from swarmlet.client.objects import as_editable
from swarmlet.client.typed import decode
from swarmlet.model.api.docker.services import SERVICES, ApiService
from swarmlet.model.naming import IMAGE_LABEL
from swarmlet.model.objects import ScalingStatus
from swarmlet.state.commands import ScaleService

from tests.fakes.scaling import scale_labels
from tests.unit.api.routes.test_swarm import create, get, service, spec, template, update


def mode(replicas):
    return {"Mode": {"Replicated": {"Replicas": replicas}}}


def from_file(replicas=2, **labels):
    labels = scale_labels(**{"min": 2, "max": 9, "cpu": "0.5"} | labels)
    return spec(Labels=labels | {IMAGE_LABEL: "busybox:latest"}, **mode(replicas))


async def autoscale(backend, replicas):
    stored = service(backend)
    await backend.propose(
        ScaleService(id=stored.id, expect=stored.version, replicas=replicas, status=ScalingStatus())
    )


async def read(api):
    return (await get(api, "/services/web"))["Spec"]


@pytest.fixture
async def grown(api, backend):
    await create(api, from_file(1))
    assert service(backend).spec.replicas == 2
    await autoscale(backend, 6)


@pytest.mark.parametrize(
    ("labels", "replicas"),
    [({}, 6), ({"max": 4}, 4), ({"min": 8}, 8), ({"min": None, "max": None}, 2)],
)
async def test_a_deploy_keeps_the_autoscaled_replicas_within_the_new_range(
    grown, api, backend, labels, replicas
):
    assert (await update(api, "web", from_file(**labels))).status == 200
    assert service(backend).spec.replicas == replicas


async def test_stack_deploy_ignores_autoscaled_replicas_and_service_ls_shows_the_range(grown, api):
    [listed] = await get(api, "/services?status=true")
    assert DesiredService(from_file(), as_editable(SERVICES, listed), None, {}).changed is None
    assert format_replicas(decode(listed, ApiService)) == "6/6 (auto 2-9)"


async def test_an_update_does_not_conflict_with_concurrent_autoscaling(
    grown, api, backend, monkeypatch
):
    async def meanwhile(_backend, requested, _service):
        await autoscale(backend, service(backend).spec.replicas + 1)
        return requested, []

    seen = await get(api, "/services/web")
    await autoscale(backend, 7)
    assert (await get(api, "/services/web"))["Version"] == seen["Version"]
    monkeypatch.setattr(port_conflicts, "resolve_port_conflicts", meanwhile)
    assert (await update(api, "web", seen["Spec"])).status == 200
    assert service(backend).spec.replicas == 8
    assert service(backend).spec.labels == from_file()["Labels"]


async def test_rollback_and_history_ignore_changes_by_the_autoscaler(grown, api, backend):
    await update(api, "web", await read(api) | {"TaskTemplate": template(Image="two")})
    for replicas in (7, 8):
        await autoscale(backend, replicas)
    await update(api, "web", spec(), "&rollback=previous")
    stored = service(backend).spec
    assert (stored.replicas, stored.task_template.container.image) == (8, "busybox:latest")
    *changes, _created = await get(api, "/swarmlet/services/web/history")
    paths = [[field["Path"] for field in change["Differences"]] for change in changes]
    assert paths == [["TaskTemplate.ContainerSpec.Image"]] * 2


@pytest.mark.parametrize(("replicas", "manual"), [(2, -1), (9, 1), (0, 0)])
async def test_a_manual_replica_count_survives_a_deploy(grown, api, backend, replicas, manual):
    await update(api, "web", await read(api) | mode(replicas))
    await update(api, "web", from_file(3))
    assert (service(backend).spec.replicas, service(backend).scaling.manual) == (replicas, manual)


async def test_scaling_beyond_the_range_needs_the_autoscaler_to_be_paused(grown, api, backend):
    refused = await update(api, "web", await read(api) | mode(12))
    assert refused.status == 400
    assert b"set swarmlet.scale.max=12 first" in refused.body
    await update(api, "web", from_file(paused="true"))
    await update(api, "web", await read(api) | mode(12))
    assert service(backend).spec.replicas == 12
    answer = await update(api, "web", from_file())
    assert b"autoscaling of web resumes" in answer.body
    assert b"shrinks from 12 to 9 replicas" in answer.body


async def test_enabling_autoscaling_does_not_shrink_a_service(grown, api, backend):
    await update(api, "web", spec(**mode(7)))
    await update(api, "web", from_file(1))
    assert service(backend).spec.replicas == 7


async def test_resubmitting_an_inspected_spec_leaves_a_service_scaled_to_zero(api, backend):
    await create(api, from_file(0, min=0) | {"EndpointSpec": {"Ports": [{"TargetPort": 80}]}})
    assert (await update(api, "web", await read(api))).status == 200
    assert service(backend).spec.replicas == 0
