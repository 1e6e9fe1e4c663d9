"""Rehearsals that would prove nothing, or would disturb another, and so do not begin."""

import pytest
from msgspec.structs import replace
from swarmlet.control.volumes import operations
from swarmlet.errors import Unavailable
from swarmlet.features.stacks.rehearsals import routes
from swarmlet.features.volumes.client import VolumeClient
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.stack_rehearsals import RehearsalPhase
from swarmlet.state.commands import DeleteConfig

from tests.commands.compose.rehearsed import FILE, Rehearsed
from tests.sim.cluster.laptop.blocking import wait

REHEARSALS = "/swarmlet/stacks/shop/rehearsals"


@pytest.fixture
def site(cluster):
    return Rehearsed(cluster)


def request(**fields):
    template = {"ContainerSpec": {"Image": "app:1"}}
    spec = {"Name": "shop_new", "Labels": {STACK_LABEL: "shop"}, "TaskTemplate": template}
    return {"Deployment": {"Services": [{"Spec": spec}], **fields}}


def refused(site, body, error, path=REHEARSALS):
    before = set(site.cluster.world.view.rehearsals)
    with site.untouched(), pytest.raises(AssertionError, match=error):
        site.cluster.post(path, body)
    assert set(site.cluster.world.view.rehearsals) == before


def test_only_a_deployment_is_rehearsed(site):
    restart = request(Kind="restart")
    refused(site, restart, "only a deployment can be rehearsed")


def test_a_rehearsal_needs_a_well_formed_id_that_no_other_has(site):
    refused(site, request(ID="../up"), "a new one of up to 64")
    site.cluster.post(REHEARSALS, request(ID="first"))
    site.cluster.until(lambda: site.phase() is RehearsalPhase.REMOVED)
    refused(site, request(ID="first"), "a new one", path="/swarmlet/stacks/bank/rehearsals")


def test_no_rehearsal_begins_while_a_deployment_may_be_changing_the_data(site):
    site.cluster.start("compose", "up", "--wait", env={"MIGRATION": "app:1"})
    site.cluster.until(lambda: "migrate" in site.running())
    with pytest.raises(AssertionError, match=r"409.*has come first"):
        site.cluster.post(REHEARSALS, request())
    assert site.phase() is None


def test_a_rehearsal_cannot_be_ended_through_the_name_of_another_stack(site):
    site.rehearse("--keep")
    [ident] = site.cluster.world.view.rehearsals
    phase = site.phase()
    for path in (f"/swarmlet/stacks/bank/rehearsals/{ident}", f"{REHEARSALS}/unknown"):
        with pytest.raises(AssertionError, match="has no rehearsal"):
            site.cluster.delete(path)
    assert site.phase() is phase


def test_a_rehearsal_that_is_too_large_for_the_log_is_refused(site, monkeypatch):
    monkeypatch.setattr(routes, "MAX_PLAN_BYTES", 100)
    refused(site, request(), "too many settings for one rehearsal")


def test_a_deployment_that_would_run_nothing_does_not_pass_a_rehearsal(site):
    body = request()
    body["Deployment"]["Services"][0]["Treatment"] = "idle"
    refused(site, body, "nothing to rehearse")


def test_a_half_restored_volume_is_not_copied_for_a_rehearsal(site):
    group = site.cluster.world.view.volumes.get("shop_data")
    proposer = site.cluster.machines["n1"].manager.proposer
    wait(proposer.propose, operations.write(replace(group, incomplete=True)))
    assert "is being moved or restored" in site.rehearse(status=1).err
    assert site.phase() is None


def test_a_copy_does_not_run_beside_its_data_if_its_constraints_forbid_that_node(make_cluster):
    site = Rehearsed(make_cluster(workers=1), data_on="n2")
    site.write(site.file.read_text().replace("==n2", "==n1"))
    assert "cannot run on node n2, which has its data" in site.rehearse(status=1).err
    assert site.phase() is None


def test_a_service_whose_volumes_are_on_two_nodes_is_not_rehearsed_with_half_its_data(make_cluster):
    site = Rehearsed(make_cluster(workers=1), data_on="n2")
    engine = site.cluster.machines["n1"].engine
    engine.create_volume("files", {})
    (engine.folder("files") / "photo").write_text("photo")
    file = FILE.replace('"data:/data"', '"data:/data", "files:/files"')
    site.write(file.replace("{data: {}}", "{data: {}, files: {external: true}}"))
    assert "are on several nodes" in site.rehearse(status=1).err
    assert site.phase() is None


def test_a_rehearsal_whose_network_is_removed_during_the_request_does_not_begin(site, monkeypatch):
    site.run("network create extra")
    survey = VolumeClient.survey

    async def remove_and_survey(client, *arguments, **options):
        monkeypatch.setattr(VolumeClient, "survey", survey)
        await site.cluster.world.request("DELETE", "/networks/extra")
        return await survey(client, *arguments, **options)

    monkeypatch.setattr(VolumeClient, "survey", remove_and_survey)
    body = request()
    body["Deployment"]["Services"][0]["Spec"]["TaskTemplate"]["Networks"] = [{"Target": "extra"}]
    with pytest.raises(AssertionError, match=r"network \w+ was removed"):
        site.cluster.post(REHEARSALS, body)
    assert site.phase() is None


def test_the_upload_of_a_rehearsal_is_removed_although_the_first_try_fails(site, monkeypatch):
    proposer = site.cluster.machines["n1"].manager.proposer
    propose, failures = proposer.propose, [Unavailable("no quorum")]

    async def fail_once(*commands, **options):
        if failures and isinstance(commands[0], DeleteConfig):
            raise failures.pop()
        return await propose(*commands, **options)

    monkeypatch.setattr(proposer, "propose", fail_once)
    with site.untouched():
        site.rehearse(V="2")
        site.cluster.until(lambda: site.phase() is RehearsalPhase.REMOVED)
    assert not failures
