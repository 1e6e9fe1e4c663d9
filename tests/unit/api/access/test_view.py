"""The state that viewers and deployers see, and the ownership check of their writes."""

import pytest
from msgspec.structs import replace
from swarmlet.api.access import view as scoped
from swarmlet.api.access.backend import backend_for
from swarmlet.api.access.messages import visible_message
from swarmlet.control.access.client_rights import FOREIGN_SERVICE
from swarmlet.engine.core.networks import NETWORK_LABEL
from swarmlet.errors import About, FailedPrecondition, NotAllowed, NotFound
from swarmlet.model.access.roles import LOCAL_ADMIN
from swarmlet.model.https.certificates import HostCertificate, IssuedCertificate
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Fallback, Service, UpdateStatus
from swarmlet.model.specs import ContainerSpec, Driver, Mount, ServiceSpec, TaskSpec, VolumeOptions
from swarmlet.model.stacks import Deployment
from swarmlet.model.update_states import UpdateState
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.state import commands
from swarmlet.state.store import StoreView

from tests.unit.api.access.stacks import (
    CONTAINERS,
    DATA,
    DEPLOYER,
    VALUE,
    VIEWER,
    VIEWER_OF_ALL,
    script,
    service_body,
)
from tests.unit.api.http_client import ask, ask_as


def test_every_table_of_the_store_is_shared_filtered_or_hidden():
    view = scoped.ScopedView(StoreView(), VIEWER)
    verdicts = [*scoped.SHARED, *scoped.HIDDEN, *view.filtered_attributes(), "cluster"]
    assert sorted(verdicts) == sorted(vars(StoreView()))


def test_an_admin_uses_the_daemon_without_a_wrapper(backend):
    assert backend_for(backend, LOCAL_ADMIN) is backend


def test_a_deployers_backend_exposes_neither_keys_nor_the_whole_state(backend):
    limited = backend_for(backend, DEPLOYER)
    cluster = limited.view().cluster
    assert (cluster.root_ca.key, cluster.tokens.manager, cluster.tokens.worker) == ("", "", "")
    with pytest.raises(NotAllowed):
        limited.state()


async def test_a_client_sees_the_certificates_of_its_routes_without_keys(api, backend):
    served = IssuedCertificate(source="internal", key="KEY", chain="")
    for stack in ("shop", "bank"):
        body, host = service_body(stack), f"{stack}.example.com"
        body["Labels"] |= {"swarmlet.http.hosts": host, "swarmlet.http.port": "80"}
        await ask(api, "POST", "/services/create", body)
        backend.store.certificates.rows[host] = HostCertificate(served=served, spare=served)
    certificates = dict(backend_for(backend, DEPLOYER).view().certificates)
    assert certificates == {"shop.example.com": HostCertificate(served=replace(served, key=""))}


async def test_info_has_neither_the_clusters_labels_nor_the_engines_counts(api, backend):
    cluster = backend.store.cluster
    labelled = replace(cluster, spec=replace(cluster.spec, labels={"token": VALUE}))
    backend.apply(commands.PutCluster(cluster=labelled, expect=cluster.version))
    info = (await ask_as(api, VIEWER, "GET", "/info")).json
    assert (info["Swarm"]["ControlAvailable"], info["Swarm"]["Cluster"]["Spec"]["Labels"]) == (
        True,
        {},
    )
    assert "Containers" not in info


async def test_a_viewer_sees_which_variable_changed(api, ids):
    [update, _] = (await ask_as(api, VIEWER, "GET", "/swarmlet/services/shop_web/history")).json
    [difference] = update["Differences"]
    [before], [after] = difference["Before"], difference["After"]
    assert before.partition(":")[0] == after.partition(":")[0] == "PASSWORD=<hidden"
    assert before != after


async def test_viewers_and_admins_do_not_share_cached_service_lists(api, ids):
    """The entries of the list of services are cached."""
    for _ in range(2):
        assert VALUE.encode() not in (await ask_as(api, VIEWER, "GET", "/services")).body
        assert VALUE.encode() in (await ask(api, "GET", "/services")).body


async def test_a_deployer_reads_its_own_values(api, ids):
    assert VALUE.encode() in (await ask_as(api, DEPLOYER, "GET", "/services/shop_web")).body
    assert (await ask_as(api, DEPLOYER, "GET", "/configs/shop_config")).json["Spec"]["Data"] == DATA


async def test_granted_objects_are_visible_without_data_and_cannot_be_removed(api, backend, ids):
    grants = {"network": ("bank_net",), "config": ("bank_config",)}
    backend.apply(commands.PutGrants(stack="shop", values=grants, expect=0))
    config = await ask_as(api, DEPLOYER, "GET", "/configs/bank_config")
    assert config.json["Spec"]["Data"] == ""
    network = await ask_as(api, DEPLOYER, "GET", "/networks/bank_net?verbose=true")
    assert (network.status, network.json["Services"]) == (200, {})
    for path in ("/configs/bank_config", "/networks/bank_net"):
        assert (await ask_as(api, DEPLOYER, "DELETE", path)).status == 403


async def test_a_volume_with_the_prefix_but_another_stacks_label_is_foreign(api, ids):
    for method in ("GET", "DELETE"):
        assert (
            await ask_as(api, DEPLOYER, method, "/swarmlet/volumes/shop_bank_data")
        ).status == 404


async def test_mounting_another_stacks_volume_does_not_let_a_deployer_inspect_it(api, backend, ids):
    group = VolumeGroup(names=("shop_bank_data",), shared=True, owners=((ids["shop_web"], 1),))
    backend.apply(commands.ReplaceVolumeGroups(expect={}, groups=(group,)))
    assert (await ask_as(api, DEPLOYER, "GET", "/swarmlet/volumes/shop_bank_data")).status == 404


async def test_a_volume_of_a_foreign_service_is_foreign_despite_its_prefix(api, backend, ids):
    group = VolumeGroup(names=("shop_used",), primary="n", owners=((ids["bank_web"], 1),))
    backend.apply(commands.ReplaceVolumeGroups(expect={}, groups=(group,)))
    assert (await ask_as(api, DEPLOYER, "GET", "/swarmlet/volumes/shop_used/backups")).status == 404
    assert (await ask_as(api, DEPLOYER, "DELETE", "/swarmlet/volumes/shop_used")).status == 403


async def test_a_restore_does_not_replace_a_volume_with_another_stacks_label(api, backend, ids):
    index, path = backend.store.index, "/swarmlet/volumes/shop_bank_data/restore"
    reply = await ask_as(api, DEPLOYER, "POST", path, {"Repository": "shop_data"})
    assert (reply.status, backend.store.index) == (404, index)


async def test_a_deployer_cannot_list_the_folders_and_backups_of_another_stack(api, ids):
    assert (await ask_as(api, DEPLOYER, "GET", "/swarmlet/stacks/bank/volumes")).status == 404


async def test_removing_a_stacks_volumes_spares_one_with_a_foreign_name(api, engine, ids):
    async def listed(visit):
        await visit.answer(200, b'{"Volumes": [{"Name": "bank_data"}]}')

    engine.scripts["/volumes"] = listed
    [outcome] = (await ask_as(api, DEPLOYER, "DELETE", "/swarmlet/stacks/shop/volumes")).json
    assert "is the admin's" in outcome["Error"]
    assert not [visit for visit in engine.visits if visit.method == "DELETE"]


async def test_a_viewer_sees_neither_other_stacks_containers_nor_local_networks(api, engine, ids):
    members = {"Containers": {ident: {"Name": name} for name, ident in CONTAINERS.items()}}
    own = members | {"Name": "bridge", "Id": "b1"}
    pool = {"Config": [{"Subnet": "10.0.1.0/24", "Gateway": "10.0.1.1"}]}
    copy = members | {"Name": "shop_net", "Labels": {NETWORK_LABEL: ids["shop_net"]}, "IPAM": pool}
    for path, body in (("", [own]), ("/bridge", own), ("/shop_net", copy)):
        script(engine, f"/networks{path}", body)
    overlay = (await ask_as(api, VIEWER, "GET", "/networks/shop_net")).json
    assert set(overlay["Containers"]) == {CONTAINERS["shop"], "lb-shop_net"}
    assert b"bridge" not in (await ask_as(api, VIEWER, "GET", "/networks")).body
    assert (await ask_as(api, VIEWER_OF_ALL, "GET", "/networks/bridge")).json["Containers"] == {}


def test_no_spec_or_login_of_a_hidden_service_keeps_a_value():
    options = VolumeOptions(driver_config=Driver(options={"o": VALUE}))
    container = ContainerSpec(env=(f"A={VALUE}",), mounts=(Mount(volume_options=options),))
    spec = ServiceSpec(task_template=TaskSpec(container_spec=container))
    status = UpdateStatus(state=UpdateState.PAUSED, started_at=0, fallback=Fallback(spec, 1, VALUE))
    service = Service(
        id="s",
        spec=spec,
        previous_spec=spec,
        update_status=status,
        registry_auth=VALUE,
        previous_registry_auth=VALUE,
    )
    assert VALUE not in repr(scoped.HIDER.service(service))


async def test_a_failed_deployment_does_not_name_a_foreign_service(api, backend, ids):
    path = "/swarmlet/stacks/shop/deployments"
    ident = (await ask(api, "POST", path, {})).json["ID"]
    message = (
        "shop_web: port '8080' is already in use by service 'bank_web' (id) as an ingress port"
    )
    await ask(api, "POST", f"{path}/{ident}", {"State": "failed", "Message": message})
    assert b"bank_web" in (await ask(api, "GET", path)).body
    for caller in (DEPLOYER, VIEWER):
        shown = (await ask_as(api, caller, "GET", path)).body
        assert b"in use by a service outside this stack" in shown
        assert b"bank" not in shown


async def test_a_refusal_does_not_name_a_foreign_user_of_a_network(api, backend, ids):
    body = service_body("bank", "reader")
    body["TaskTemplate"]["Networks"] = [{"Target": "shop_net"}]
    await ask(api, "POST", "/services/create", body)
    refusal = (await ask_as(api, DEPLOYER, "DELETE", "/networks/shop_net")).message
    assert refusal.startswith("network shop_net is in use by a service outside this stack, or")
    await ask(api, "DELETE", "/services/bank_reader")
    assert "shop_web" in (await ask_as(api, DEPLOYER, "DELETE", "/networks/shop_net")).message


@pytest.mark.parametrize(
    ("labels", "ports"),
    [
        ({}, [{"TargetPort": 1, "PublishedPort": 8080}]),
        ({"swarmlet.http.hosts": "a.example.com", "swarmlet.http.port": "80"}, []),
    ],
    ids=["port", "route"],
)
async def test_a_conflict_does_not_name_the_foreign_service(api, backend, labels, ports):
    grants = {"port": ("8080",), "host": ("a.example.com",)}
    backend.apply(commands.PutGrants(stack="shop", values=grants, expect=0))
    for stack, caller in (("bank", LOCAL_ADMIN), ("shop", DEPLOYER)):
        body = service_body(stack) | {"EndpointSpec": {"Ports": ports}}
        body["Labels"] |= labels
        reply = await ask_as(api, caller, "POST", "/services/create", body)
    assert "a service outside this stack" in reply.message
    assert "bank" not in reply.body.decode()


async def test_a_failed_deployment_names_no_foreign_service_in_any_wording(api, backend, ids):
    path = "/swarmlet/stacks/shop/deployments"
    ident = (await ask(api, "POST", path, {})).json["ID"]
    foreign = backend.view().service_by_name("bank_web")
    message = f"shop_web: bank_web ({foreign.id}) has the port, not bank_web.example.com"
    await ask(api, "POST", f"{path}/{ident}", {"State": "failed", "Message": message})
    assert (await ask_as(api, DEPLOYER, "GET", f"{path}/{ident}")).json["Message"] == (
        f"shop_web: {FOREIGN_SERVICE} ({FOREIGN_SERVICE}) has the port, not bank_web.example.com"
    )


@pytest.mark.parametrize(
    ("message", "about", "shown"),
    [
        (
            "bank_web2 waits for bank_web",
            ("service", ("bank_web",), "bank_web"),
            "bank_web2 waits for {}",
        ),
        ("gone has it", ("service", ("gone",), "gone"), "{} has it"),
        ("two have it", ("service", ("shop_web", "bank_web"), "two"), "{} have it"),
        ("box has it", ("container", ("shop_box",), "box"), "{} has it"),
        ("shop_web has it", ("service", ("shop_web",), "shop_web"), "shop_web has it"),
        (
            "bank_web has it",
            ("service", ("bank_web",), "other words"),
            "this change conflicts with {}",
        ),
        ("bank_web has it", ("service", ("bank_web",)), "this change conflicts with {}"),
        ("bank_web has it", None, "{} has it"),
        ("it is in use by container box on node a", None, "it is in use by {}"),
        ("it is used by service gone; remove it", None, "it is used by {}; remove it"),
    ],
)
async def test_a_refusal_is_shown_without_what_the_caller_may_not_see(
    backend, ids, message, about, shown
):
    refusal = FailedPrecondition(message, about=about and About(*about))
    assert visible_message(backend.view(), DEPLOYER, refusal) == shown.format(FOREIGN_SERVICE)


def relabelled(stored, stack):
    return replace(stored, spec=replace(stored.spec, labels={STACK_LABEL: stack} if stack else {}))


def foreign_commands(store, ids):
    own, foreign = store.service(ids["shop_web"]), store.service(ids["bank_web"])
    secret, network = store.secrets.by_name("shop_secret"), store.network(ids["shop_net"])
    [task] = store.active_tasks(foreign.id)
    for stack in ("bank", "blog", ""):  # the caller also has the stack blog
        yield commands.PutService(service=relabelled(own, stack), expect=own.version)
        yield commands.PutSecret(secret=relabelled(secret, stack), expect=secret.version)
    yield commands.PutService(service=relabelled(foreign, "shop"), expect=foreign.version)
    yield commands.PutNetwork(network=replace(relabelled(network, "bank"), id="new"))
    yield commands.PutNetwork(network=replace(relabelled(network, ""), id="new"))
    yield commands.DeleteService(id=foreign.id)
    yield commands.DeleteConfig(id=ids["bank_config"])
    yield commands.DeleteNetwork(id=store.ingress_networks()[0].id)
    yield commands.ChangeTasks(changes=(commands.TaskChange(id=task.id),))
    yield commands.UpdateSchedule(service_id=ids["bank_job"], expect=0)
    yield commands.DeleteDeployments(stack="bank")
    yield commands.BeginDeployment(stack="bank", deployment=Deployment(id="d"))
    yield commands.BeginDeployment(
        stack="shop", deployment=Deployment(id="d", services=("bank_web",))
    )
    yield commands.ReplaceVolumeGroups(expect={"bank_data": 0}, groups=())
    yield commands.ReplaceVolumeGroups(expect={}, groups=(VolumeGroup(names=("shop_a", "b")),))
    yield commands.PutGrants(stack="shop", values={"port": ("80",)}, expect=0)
    yield commands.PutCluster(cluster=store.cluster, expect=store.cluster.version)


async def test_a_deployers_command_outside_its_stacks_is_not_proposed(backend, ids):
    limited, index = (
        backend_for(backend, replace(DEPLOYER, stacks=("blog", "shop"))),
        backend.store.index,
    )
    for command in foreign_commands(backend.store, ids):
        with pytest.raises((NotAllowed, NotFound)):
            await limited.propose(command)
    with pytest.raises(NotAllowed):
        await backend_for(backend, VIEWER).propose(commands.DeleteService(id=ids["shop_web"]))
    assert backend.store.index == index


async def test_a_rollback_is_refused_if_a_service_has_moved_to_another_stack(backend, ids):
    own = backend.store.service(ids["shop_web"])
    backend.apply(commands.PutService(service=relabelled(own, "bank"), expect=own.version))
    rollback = commands.BeginDeployment(stack="shop", deployment=Deployment(id="d", returns_to=1))
    with pytest.raises(NotAllowed, match="shop_web belongs to none of your stacks"):
        await backend_for(backend, DEPLOYER).propose(rollback)


@pytest.mark.parametrize(
    ("method", "action"), [("DELETE", ""), ("GET", "/backups"), ("POST", "/backup")]
)
async def test_a_managed_volume_with_another_stacks_label_is_foreign(
    api, backend, ids, method, action
):
    group = VolumeGroup(names=("shop_bank_data",), primary="n")
    backend.apply(commands.ReplaceVolumeGroups(expect={}, groups=(group,)))
    path, body = f"/swarmlet/volumes/shop_bank_data{action}", {} if method == "POST" else None
    assert (await ask_as(api, DEPLOYER, method, path, body)).status == 404
