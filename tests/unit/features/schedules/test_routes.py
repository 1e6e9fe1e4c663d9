"""Jobs through the API, as Docker's clients see them."""

import pytest
from swarmlet.api.server import Api
from swarmlet.model.json_types import Json
from swarmlet.model.objects import TaskState, TaskStatus
from swarmlet.state.commands import ReportTasks, TaskReport

from tests.fakes.backend import FakeBackend
from tests.unit.api.http_client import ask
from tests.unit.api.routes.test_swarm import create, get, spec, template, update

JOB: Json = {"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 3}}


async def listed(api: Api) -> Json:
    reply = await ask(api, "GET", "/services?status=true")
    assert isinstance(reply.json, list)
    return reply.json[0]["ServiceStatus"]


async def complete(backend: FakeBackend) -> None:
    """Complete all running tasks, so that the next ones start."""
    for task in list(backend.store.tasks()):
        if task.status.state is TaskState.RUNNING:
            status = TaskStatus(state=TaskState.COMPLETE, at=task.status.at)
            report = TaskReport(task.id, status)
            await backend.propose(ReportTasks(node_id=task.node_id, reports=(report,)))


async def test_a_job_reports_its_status_and_numbers_its_task_slots_from_0(api, backend):
    await create(api, spec(Mode=JOB))
    shown = await get(api, "/services/web")
    assert shown["JobStatus"]["JobIteration"] == {}
    assert shown["JobStatus"]["LastExecution"] == shown["CreatedAt"]
    tasks = await get(api, "/tasks", **{"desired-state": ["complete"]})
    assert sorted(task.get("Slot", 0) for task in tasks) == [0, 1]
    assert all(task["JobIteration"] == {} for task in tasks)
    assert await listed(api) == {"RunningTasks": 2, "DesiredTasks": 2, "CompletedTasks": 0}
    await complete(backend)
    await complete(backend)
    assert await listed(api) == {"RunningTasks": 0, "DesiredTasks": 2, "CompletedTasks": 3}
    states = {(t["DesiredState"], t["Status"]["State"]) for t in await get(api, "/tasks")}
    assert states == {("complete", "complete")}


async def test_a_global_job_desires_only_its_uncompleted_tasks(api, backend):
    backend.add_node("n2")
    await create(api, spec(Mode={"GlobalJob": {}}))
    assert await listed(api) == {"RunningTasks": 2, "DesiredTasks": 2, "CompletedTasks": 0}
    await complete(backend)
    assert await listed(api) == {"RunningTasks": 0, "DesiredTasks": 0, "CompletedTasks": 2}


@pytest.mark.parametrize(
    ("fields", "full"),
    [({}, (1, 1)), ({"MaxConcurrent": 4}, (4, 4)), ({"TotalCompletions": 5}, (1, 5))],
)
async def test_omitted_job_fields_get_the_defaults_of_docker(api, fields, full):
    await create(api, spec(Mode={"ReplicatedJob": fields}))
    job = (await get(api, "/services/web"))["Spec"]["Mode"]["ReplicatedJob"]
    assert (job["MaxConcurrent"], job["TotalCompletions"]) == full


@pytest.mark.parametrize("rerun", ["always", "on-change"])
async def test_an_unchanged_spec_reruns_a_job_unless_its_rerun_label_is_on_change(api, rerun):
    """The spec is sent back as the Docker CLI reads it."""
    await create(api, spec(Mode=JOB, Labels={"swarmlet.job.rerun": rerun}))
    full = (await ask(api, "GET", "/services/web?insertDefaults=true")).json
    assert isinstance(full, dict)
    assert "UpdateConfig" not in full["Spec"]
    shown = (await get(api, "/services/web"))["Spec"]
    if rerun == "on-change":
        assert (await update(api, "web", shown)).status == 200
        assert (await get(api, "/services/web"))["JobStatus"]["JobIteration"] == {}
        shown["TaskTemplate"]["ForceUpdate"] = 1
    assert (await update(api, "web", shown)).status == 200
    again = await get(api, "/services/web")
    assert again["JobStatus"]["JobIteration"] == {"Index": 1}
    assert "UpdateStatus" not in again
    current = await get(api, "/tasks", **{"_up-to-date": ["true"]})
    assert [task["JobIteration"] for task in current] == [{"Index": 1}] * 2


async def test_the_rerun_label_of_a_job_is_validated(api):
    wrong = spec(Mode=JOB, Labels={"swarmlet.job.rerun": "never"})
    refused = await ask(api, "POST", "/services/create", wrong)
    assert refused.message == 'Labels.swarmlet.job.rerun: "never": always or on-change is needed'
    misplaced = spec(Mode=JOB, TaskTemplate=template(Labels={"swarmlet.job.rerun": "on-change"}))
    refused = await ask(api, "POST", "/services/create", misplaced)
    assert "belongs on the service" in refused.message
    none = await ask(
        api, "POST", "/services/create", spec(Labels={"swarmlet.job.rerun": "on-change"})
    )
    assert isinstance(none.json, dict)
    warning = "Labels.swarmlet.job.rerun has no effect: the service is no job"
    assert none.json["Warnings"] == [warning]


async def test_a_job_refuses_update_and_rollback_configs_and_mode_changes(api):
    for section, words in (("UpdateConfig", "an update"), ("RollbackConfig", "a rollback")):
        body = spec(Mode=JOB, **{section: {"Parallelism": 1}})
        refused = await ask(api, "POST", "/services/create", body)
        assert (refused.status, refused.message) == (400, f"Jobs may not have {words} config")
    await create(api, spec(Mode=JOB))
    others: list[Json] = [{"Replicated": {"Replicas": 1}}, {"GlobalJob": {}}]
    for mode in others:
        refused = await update(api, "web", spec(Mode=mode))
        assert refused.message == "service mode change is not allowed"


async def test_services_can_be_filtered_by_job_mode(api):
    await create(api, spec(Mode=JOB))
    await create(api, spec(Name="each", Mode={"GlobalJob": {}}))
    for mode, name in (("replicated-job", "web"), ("global-job", "each")):
        [job] = await get(api, "/services", mode=[mode])
        assert job["Spec"]["Name"] == name
    assert await get(api, "/services", mode=["replicated", "global"]) == []
