"""Plans that a program hands over, and that must not change a stack or its neighbours."""

import pytest
from swarmlet.model import capabilities
from swarmlet.model.naming import STACK_LABEL
from swarmlet.state.store import StoreView

PLANS = "/swarmlet/stacks/shop/plans"
LIFECYCLE = "/swarmlet/stacks/shop/lifecycle"
FILE = {"services": {"db": {"image": "app:1"}}}
STOP = {"Service": "shop_db", "Action": "stop"}
REMOVE = {"Service": "shop_db", "Action": "remove"}
WHOLE = {"IsWhole": True}


def refused(shop, path, body, error):
    with shop.unchanged(), pytest.raises(AssertionError, match=error):
        shop.cluster.post(path, body)


def creation(name, **container):
    template = {"ContainerSpec": {"Image": "app:2", **container}}
    spec = {"Name": name, "Labels": {STACK_LABEL: "shop"}, "TaskTemplate": template}
    return {"Service": name, "Spec": spec}


def create_outside(shop, name, *options):
    shop.run(" ".join(("service create -d --no-resolve-image --name", name, *options, "app:1")))


def test_a_plan_that_contradicts_itself_changes_nothing(shop):
    shop.deploy(FILE)
    origins = {"shop_web": {}}
    for plan, error in (
        ({"Kind": "removal", "Steps": [STOP, REMOVE]}, "more than one step"),
        (
            {"Kind": "stop", "Steps": [STOP], "ServiceOrigins": origins},
            "a service has no step",
        ),
    ):
        refused(shop, f"{PLANS}/new", plan, error)


def test_only_a_removal_that_waits_for_its_tasks_deletes_volumes_and_networks(shop):
    shop.deploy(FILE)
    for plan in (
        {"Kind": "stop", "Steps": [STOP]},
        {"Kind": "removal", "Steps": [STOP]},
        {"Kind": "removal", "Steps": [REMOVE], "Goal": "written"},
    ):
        refused(shop, f"{PLANS}/new", plan | {"Cleanup": WHOLE}, "only a removal that waits")


def test_the_removal_of_some_services_cannot_delete_all_volumes_of_the_stack(shop):
    shop.deploy(FILE)
    plan = {"Kind": "removal", "Steps": [REMOVE], "Cleanup": {"AllVolumes": True}}
    refused(shop, f"{PLANS}/new", plan, "only with the whole stack")


def test_a_removal_with_an_empty_stack_name_spares_the_services_outside_of_stacks(shop):
    create_outside(shop, "alone")
    plan = {"Kind": "removal", "Steps": [], "Cleanup": WHOLE}
    refused(shop, "/swarmlet/stacks//plans/new", plan, "name of the stack is empty")


def test_a_plan_does_not_touch_a_service_that_only_has_a_name_like_those_of_its_stack(shop):
    create_outside(shop, "shop_db")
    for kind, step in (("removal", REMOVE), ("stop", STOP), ("deployment", creation("shop_db"))):
        refused(shop, f"{PLANS}/new", {"Kind": kind, "Steps": [step]}, "does not belong to stack")


def test_a_plan_cannot_stop_a_sidecar_without_its_main_service(shop):
    beside = {"image": "app:1", "network_mode": "service:web"}
    shop.deploy({"services": {"web": {"image": "app:1"}, "db": beside}})
    refused(shop, f"{PLANS}/new", {"Kind": "stop", "Steps": [STOP]}, "sidecar")


def test_a_plan_whose_uploaded_config_is_gone_is_a_conflict_and_changes_nothing(shop):
    shop.deploy(FILE)
    ident = shop.cluster.post("/configs/create", {"Name": "site", "Data": "eA=="})["ID"]
    shop.cluster.delete(f"/configs/{ident}")
    config = {"ConfigID": ident, "ConfigName": "site", "File": {"Name": "/site"}}
    plan = {"Kind": "deployment", "Steps": [creation("shop_web", Configs=[config])]}
    refused(shop, f"{PLANS}/new", plan, "409.*has come first")


@pytest.mark.parametrize("ident", ["Upper", "a" * 65])
def test_a_plan_with_a_malformed_id_is_refused(shop, ident):
    plan = {"Kind": "deployment", "Steps": [creation("shop_web")]}
    refused(shop, f"{PLANS}/{ident}", plan, "up to 64 lower-case letters")


def test_a_plan_cannot_have_the_id_of_another_stacks_version(shop):
    shop.write(FILE)
    shop.run("stack deploy --resolve-image=never -c compose.yml bank")
    [version] = shop.cluster.world.view.deployments["bank"]
    plan = {"Kind": "deployment", "Steps": [creation("shop_web")]}
    refused(shop, f"{PLANS}/{version.id}", plan, "was used before")


def test_no_plan_is_stored_while_a_manager_could_not_read_it(shop, monkeypatch):
    shop.deploy(FILE)
    supports = StoreView.supports
    monkeypatch.setattr(
        StoreView, "supports", lambda view, it: it is not capabilities.PLANS and supports(view, it)
    )
    refused(shop, f"{PLANS}/new", {"Kind": "stop", "Steps": [STOP]}, "cannot carry out plans")


def test_a_restart_of_nothing_but_a_job_is_refused_and_does_not_run_it_again(shop):
    job = {"image": "completes:1", "deploy": {"mode": "replicated-job"}}
    shop.deploy({"services": {"migrate": job}})
    restart = {"Kind": "restart", "Services": ["shop_migrate"]}
    refused(shop, LIFECYCLE, restart, "a job is not restarted")


def test_a_rollback_to_a_version_without_services_does_not_remove_the_stack(shop):
    empty = {"Kind": "deployment", "Steps": [], "IsAlwaysRecorded": True}
    shop.cluster.post(f"{PLANS}/empty", empty)
    shop.deploy(FILE)
    with shop.unchanged():
        assert "has no services" in shop.run("stack rollback --to 1 shop", 1).err
