"""What counts against a stack's quota, and how grants are parsed, changed and stored."""

import pytest
from swarmlet.control.access import grant_changes, quota, verdict
from swarmlet.errors import FailedPrecondition, InvalidInput, NotFound
from swarmlet.model.access import grants as kinds
from swarmlet.model.access.grants import MAX_GRANTS, StackGrants
from swarmlet.model.objects import Service
from swarmlet.state import formats
from swarmlet.state.access import grants_of
from swarmlet.state.commands import STALE, DeleteService, PutService

from tests.fakes.deployers import grant, limits, replicas, shop_spec, shop_world, withdraw_all

START_FIRST = {"Order": "start-first", "Parallelism": 2}
CRONJOB = {"swarm.cronjob.enable": "true", "swarm.cronjob.schedule": "* * * * *"}


@pytest.fixture
def world():
    return shop_world()


def sized(ident, count, cpus=1.0):
    spec = shop_spec(f"shop_{ident}", Mode=replicas(count), template=limits(cpus))
    return Service(id=ident, spec=spec)


@pytest.mark.parametrize(
    ("fields", "tasks"),
    [
        ({}, 1),
        ({"Mode": replicas(3)}, 3),
        ({"Mode": replicas(3), "UpdateConfig": START_FIRST}, 5),
        ({"Mode": replicas(3), "RollbackConfig": {"Order": "start-first"}}, 6),
        ({"Mode": replicas(3), "labels": {"swarmlet.update.steps": "50%:1m,100%"}}, 6),
        ({"Mode": replicas(0), "labels": {"swarmlet.scale.max": "8"}}, 8),
        ({"Mode": {"Global": {}}}, 1),
        ({"Mode": {"Global": {}}, "template": {"Placement": {"Constraints": ["node.id==w1"]}}}, 1),
        ({"Mode": {"ReplicatedJob": {"MaxConcurrent": 4, "TotalCompletions": 50}}}, 4),
        (
            {
                "Mode": {"ReplicatedJob": {"MaxConcurrent": 4}},
                "labels": {"swarmlet.schedule": "@daily", "swarmlet.schedule.overlap": "allow"},
            },
            8,
        ),
        ({"Mode": replicas(0), "labels": CRONJOB | {"swarm.cronjob.replicas": "7"}}, 7),
    ],
)
def test_a_service_counts_with_the_most_tasks_that_it_can_run(world, fields, tasks):
    assert quota.peak_tasks(world.store, shop_spec(**fields)) == tasks


def test_a_refusal_names_the_quota_that_would_suffice(world):
    world.ok(grant(world.store, "--cpus 4 --memory 1G"))
    world.service(sized("db", 2, cpus=1.5))
    assert not verdict.judge_writes(world.store, "shop", [sized("web", 1)])
    (denial,) = verdict.judge_writes(world.store, "shop", [sized("web", 1), sized("api", 1, 0.5)])
    assert denial.remedy.endswith("swarmlet grant add shop --cpus 4.5")


def test_a_reservation_above_the_limit_counts(world):
    resources = {"Limits": {"MemoryBytes": 8 << 20}, "Reservations": {"MemoryBytes": 1 << 30}}
    service = Service(id="web", spec=shop_spec(template={"Resources": resources}))
    assert quota.service_use(world.store, service, kinds.MEMORY) == 1 << 30


def test_a_memory_quota_requires_a_memory_limit(world):
    world.ok(grant(world.store, "--memory 1G"))
    (denial,) = verdict.judge_write(world.store, Service(id="web", spec=shop_spec()))
    assert denial.path == "TaskTemplate.Resources.Limits.MemoryBytes"


def test_a_stack_above_its_quota_can_shrink_but_not_grow(world):
    world.service(sized("web", 4))
    world.ok(grant(world.store, "--cpus 1"))
    verdicts = [verdict.judge_writes(world.store, "shop", [sized("web", n)]) for n in (3, 4, 5)]
    assert list(map(bool, verdicts)) == [False, False, True]
    assert "counts cpus 4, above its quota" in next(grant_changes.warnings(world.store, "shop"))


def test_during_an_update_all_tasks_count_with_the_larger_limit(world):
    """While the update is paused, added tasks get the earlier spec."""
    world.service(sized("web", 1, cpus=4))
    world.run()
    world.update(sized("web", 4, cpus=1))
    assert quota.stack_use(world.store, "shop", kinds.CPUS) == 16 * 10**9


# --- the time between a verdict and its write -----------------------------------------------------


def judged_now(world, service):
    return PutService(
        service=service, expect=0, grants_version=grants_of(world.store, "shop").version
    )


def test_of_two_concurrent_writes_under_a_quota_the_second_is_refused_as_stale(world):
    world.ok(grant(world.store, "--cpus 1"))
    first, second = (judged_now(world, sized(name, 1)) for name in ("a", "b"))
    assert world.do(first) + world.do(second) == [None, STALE]


def test_without_a_quota_writes_do_not_conflict(world):
    world.ok(grant(world.store, "--port 80"))
    first, second = (judged_now(world, sized(name, 1)) for name in ("a", "b"))
    assert world.do(first) + world.do(second) == [None, None]


def test_a_write_is_refused_if_a_grant_was_withdrawn_after_its_verdict(world):
    world.ok(grant(world.store, "--port 80"))
    command = judged_now(world, sized("a", 1))
    world.ok(withdraw_all(world.store))
    assert (world.do(command), dict(world.store.grants)) == ([STALE], {})


def test_a_change_of_outdated_grants_is_refused(world):
    first, second = grant(world.store, "--port 80"), grant(world.store, "--port 81")
    assert world.do(first) + world.do(second) == [None, STALE]


def test_a_service_stays_marked_as_confined_without_grants_but_not_after_its_removal(world):
    world.ok(judged_now(world, sized("a", 1)), judged_now(world, sized("b", 1)))
    world.ok(withdraw_all(world.store), DeleteService(id="a"))
    world.ok(judged_now(world, sized("c", 1)))
    assert world.store.grants["shop"].confined == ("shop_b", "shop_c")


# --- values ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "granted", "covered", "not_covered"),
    [
        (kinds.PORT, "8000-8099/tcp", ["8000", "8099/tcp"], ["8100", "8000/udp", "auto", "7999"]),
        (kinds.PORT, "auto", ["auto"], ["30000"]),
        (
            kinds.BACKUP,
            "/srv//shop/",
            ["/srv/shop", "//srv/shop/a.tar"],
            ["/srv/shop2", "/srv", "/srv/shop/../b"],
        ),
        (
            kinds.BACKUP,
            "s3:https://s3.test/shop",
            ["s3:https://s3.test/shop/db"],
            [
                "s3:https://s3.test/shop/%2e%2e/b",
                "s3:https://s3.test/shopping",
                "s3:http://s3.test/shop",
            ],
        ),
        (kinds.LABEL, "Traefik.*", ["traefik.enable", "TRAEFIK.a"], ["traefika", "a.traefik.b"]),
        (kinds.IMAGE, "docker.io/acme/*", ["acme/web"], ["acme", "acme2/web"]),
        (kinds.IMAGE, "hub.test:5000/*", ["hub.test:5000/web"], ["hub.test/web"]),
        (kinds.PRIORITY, "10", ["9", "+10"], ["11", "many"]),
        (kinds.DNS, "2001:DB8::0:1", ["2001:db8::1"], ["2001:db8::2"]),
    ],
)
def test_a_grant_covers_only_what_it_names(kind, granted, covered, not_covered):
    grants = StackGrants(values={kind.name: (kind.canonical(granted),)})
    assert [text for text in covered + not_covered if grants.allows(kind, text)] == covered


@pytest.mark.parametrize(
    "options",
    [
        *("--port 0", "--port 90-80", "--port 70000", "--host a/b", "--host '*'", "--cpus -1"),
        *("--network host", "--network ingress", "--capability SYS_ADMIN", "--priority 0"),
        *("--label '*'", "--label 's*'", "--label swarmlet.privileged", "--label com.docker.a"),
        *("--backup /", "--backup s3:https://host", "--backup backups", "--image web:1"),
        *("--bind /", f"--volume {'a' * 2000}"),
    ],
)
def test_a_malformed_or_unsafe_grant_is_refused(world, options):
    with pytest.raises(InvalidInput):
        grant(world.store, options)


def test_a_request_with_too_many_grants_is_refused_before_they_are_read(world):
    with pytest.raises(InvalidInput, match=f"at most {MAX_GRANTS} grants"):
        grant(world.store, "--port 80 " * (MAX_GRANTS + 1))


def test_a_new_quota_replaces_the_old_one_while_other_grants_accumulate(world):
    world.ok(grant(world.store, "--memory 1G --port 80"))
    world.ok(grant(world.store, "--memory 1.5G --port 443/tcp --port 80"))
    assert world.store.grants["shop"].values == {"memory": ("1536M",), "port": ("443", "80")}


def test_only_an_existing_grant_can_be_removed(world):
    world.ok(grant(world.store, "--port 80-90"))
    with pytest.raises(NotFound, match="no grant --port 85"):
        grant_changes.changed_values(world.store, "shop", {}, {"port": ["85"]})


def test_a_stack_has_a_limited_number_of_grants(world):
    world.ok(grant(world.store, " ".join(f"--port {n + 1}" for n in range(kinds.MAX_GRANTS))))
    with pytest.raises(InvalidInput, match="at most 500"):
        grant(world.store, "--managers")


def test_grants_wait_until_all_managers_are_upgraded(world):
    world.store.format = formats.V0_2
    with pytest.raises(FailedPrecondition, match="older release"):
        grant(world.store, "--port 80")


def test_warnings_name_services_beyond_the_grants_and_shared_backup_places(world):
    ports = {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}
    world.service(Service(id="web", spec=shop_spec(EndpointSpec=ports)))
    world.ok(
        grant(world.store, "--backup /srv", "blog"), grant(world.store, "--backup /srv/a --cpus 1")
    )
    exceeding, unlimited, shared = grant_changes.warnings(world.store, "shop")
    assert exceeding.endswith("neither change nor enter them: shop_web")
    assert "lack a limit" in unlimited
    assert shared.startswith("stacks shop and blog share")
