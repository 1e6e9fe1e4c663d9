"""Deployments by the real commands, which are killed, suspended and overtaken."""

import trio

from tests.sim.cluster.story import story


def is_update_of(world, service, request):
    ident = world.view.service_by_name(service).id
    return repr(request) == f"POST /services/{ident}/update"


@story(
    uses="pipeline", breaks={"return-to-interrupted-deployment": 14}, reaches=("stack rolled back",)
)
async def test_a_failed_deployment_rolls_back_past_an_unfinished_one(world):
    def die_before_the_second_service(command, request):
        if is_update_of(world, "app_worker", request):
            command.kill()
        # Without a plan, the command writes each service itself, as one of 0.5 does.
        return (501, {"message": "older"}) if request.path.endswith("/plans") else None

    pipeline = world.pipeline
    assert await pipeline.deploy(0, is_broken=False)
    assert not await pipeline.deploy(2, is_broken=False, on_request=die_before_the_second_service)
    await world.until(
        lambda: not world.view.service_by_name("app_web").update_status.state.in_progress
    )
    assert not await pipeline.deploy(4, is_broken=True, replaces=True)


@story(uses="team")
async def test_people_who_deploy_in_turn_and_roll_back_get_the_versions_they_asked_for(world):
    team = world.team
    for person in team.people:
        assert (await team.deploy(person)).status == 0
        await world.until(lambda: not world.view.deployments["shop"][-1].state.is_open)
    assert set(team.versions().values()) == {3}
    assert (await team.people[0].run("stack rollback shop")).status == 0
    assert team.versions() == {"shop_migrate": 2, "shop_web": 2, "shop_worker": 2}


@story(uses="team", breaks={"plan-skips-waiting-services": 29})
async def test_a_laptop_that_wakes_up_does_not_undo_a_later_deployment(world):
    team = world.team
    ann, bob, _ = team.people
    suspended = []

    def close_the_laptop_during_the_migration(command, _request):
        if not suspended and team.versions()["shop_migrate"] == 2:
            suspended.append(command)
            command.suspend()

    await team.deploy(ann)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(team.deploy, ann, close_the_laptop_during_the_migration)
        await trio.sleep(40)
        assert (await team.deploy(bob)).status == 0
        suspended[0].resume()
        await trio.sleep(5)
    await team.finish()


@story(uses="team", breaks={"plan-ignores-running-jobs": 30})
async def test_a_deployment_that_replaces_another_lets_its_migration_end(world):
    team = world.team
    ann, bob, _ = team.people

    def migrates():
        job = world.view.service_by_name("shop_migrate")
        return any(task.running_at for task in world.view.active_tasks(job.id))

    await team.deploy(ann)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(team.deploy, ann)
        await world.until(migrates)
        assert (await team.deploy(bob, replaces=True)).status == 0
    assert set(team.versions().values()) == {3}
