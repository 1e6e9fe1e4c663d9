"""The rule ends a runaway task, and leaves honest loads alone."""

import pytest
from swarmlet.model.pressure import Supply
from swarmlet.node.pressure.core.data_ranks import DataRank
from swarmlet.node.pressure.core.rule import SLOWEST_LOOK, Holding, SupplyLevel, SupplyWatch

MIB = 1 << 20
DAY = 86_400


def ramp(start, seconds, to, base=0):
    """A use in thousandths of the supply that rises evenly, and then stays."""
    return lambda now: base + (to - base) * min(max((now - start) / seconds, 0), 1)


def task(use, **facts):
    return use, facts


def ended(supply=Supply.MEMORY, *, until=120.0, outside=lambda _: 0, look=0.1, **tasks):
    """Run the tasks on a node, and return the first one that the rule ends."""
    unit = 1 if supply in {Supply.PROCESSES, Supply.INODES} else MIB
    watch = SupplyWatch(SupplyLevel(supply, "", 1000 * unit, 1000 * unit))
    for step in range(int(until / look)):
        now = step * look
        holdings = []
        for name, (use, facts) in tasks.items():
            amount = int(use(now) * unit)
            # On a disk, a task with data has all in its volume, unless the test says otherwise.
            is_lasting = supply.is_on_disk and facts.get("rank")
            lasting = facts.get("lasting", use if is_lasting else lambda _: 0)
            holdings.append(Holding(name, amount, **facts | {"lasting": int(lasting(now) * unit)}))
        used = sum(holding.amount for holding in holdings) + int(outside(now) * unit)
        watch.observe(watch.level._replace(free=max(0, 1000 * unit - used)), now)
        if watch.needs_holdings(now):
            watch.record(holdings, now)
        if chosen := watch.task_to_end(now):
            return chosen.task_id
    return None


DATABASE = task(ramp(0, 1, 300), rank=DataRank.FILES, writes_data=True)
SITE = task(ramp(0, 1, 20))


@pytest.mark.parametrize("supply", Supply)
def test_the_task_that_grows_is_ended_whatever_it_uses_up(supply):
    assert ended(supply, db=DATABASE, site=SITE, leak=task(ramp(15, 30, 900))) == "leak"


def test_a_leak_of_weeks_is_ended_too():
    leak = task(ramp(0, 30 * DAY, 900))
    assert ended(until=30 * DAY, look=600, db=DATABASE, leak=leak) == "leak"


def test_a_larger_service_that_started_just_before_the_leak_is_spared():
    assert ended(big=task(ramp(0, 2, 750)), leak=task(ramp(10, 10, 500))) == "leak"


def test_a_cache_that_has_stopped_growing_is_spared_for_a_smaller_leak():
    assert ended(cache=task(ramp(55, 20, 750)), leak=task(ramp(95, 10, 500))) == "leak"


def test_a_task_whose_spike_meets_a_slow_leak_is_spared():
    spike = task(ramp(100, 1, 100, base=20))
    assert ended(leak=task(ramp(0, 100, 880)), site=spike) == "leak"


def test_a_database_that_fills_its_cache_faster_than_a_leak_grows_is_spared():
    db = task(ramp(0, 60, 900), rank=DataRank.FILES)
    assert ended(db=db, leak=task(ramp(0, 60, 300))) == "leak"


def test_growth_within_a_reservation_does_not_count():
    reserved = task(ramp(0, 60, 900), reserved=900 * MIB)
    assert ended(reserved=reserved, leak=task(ramp(0, 60, 300))) == "leak"


def test_a_leak_with_data_is_ended_and_not_a_neighbour_that_grows_a_little():
    leak = task(ramp(60, 30, 1000), rank=DataRank.FILES)
    assert ended(leak=leak, site=task(ramp(60, 30, 70, base=20))) == "leak"


@pytest.mark.parametrize(
    "load",
    [
        pytest.param(task(ramp(0, 30, 900)), id="a large service starts"),
        pytest.param(task(ramp(0, 60, 950), rank=DataRank.FILES), id="a database fills its cache"),
        pytest.param(task(lambda now: 940 if 50 < now < 55 else 100), id="a short peak"),
        pytest.param(task(lambda now: now % 10 * 85), id="a build"),
    ],
)
def test_an_honest_load_is_left_alone(load):
    assert ended(load=load, site=SITE) is None


@pytest.mark.parametrize("supply", Supply)
def test_a_lone_database_is_never_ended(supply):
    assert ended(supply, db=task(ramp(0, 60, 1000), rank=DataRank.FILES)) is None


def test_a_database_that_fills_its_disk_is_not_ended_for_tasks_that_write_no_data():
    assert ended(Supply.DISK, db=task(ramp(0, 60, 1000), rank=DataRank.FILES), site=SITE) is None


@pytest.mark.parametrize("supply", [Supply.DISK, Supply.INODES])
@pytest.mark.parametrize("log", [0, 400])
def test_a_database_that_fills_its_volume_is_not_ended_for_a_neighbour_that_writes(supply, log):
    volume = ramp(15, 60, 1000 - log)
    db = task(lambda now: log + volume(now), rank=DataRank.FILES, lasting=volume)
    proxy = task(ramp(0, 120, 2), rank=DataRank.FILES, writes_data=True)
    assert ended(supply, db=db, proxy=proxy) is None


def test_a_task_with_data_that_fills_its_container_is_ended():
    leak = task(ramp(15, 60, 900, base=50), rank=DataRank.FILES, lasting=lambda _: 50)
    assert ended(Supply.DISK, db=DATABASE, leak=leak) == "leak"


def test_a_task_without_data_that_fills_a_kept_container_is_ended_only_to_save_data():
    use = ramp(15, 60, 1000)
    leak = task(use, lasting=use)
    assert ended(Supply.DISK, db=DATABASE, leak=leak) == "leak"
    assert ended(Supply.DISK, site=SITE, leak=leak) is None


def test_data_that_fills_a_disk_in_weeks_ends_no_task():
    slow = task(ramp(0, 30 * DAY, 700), rank=DataRank.FILES)
    assert ended(Supply.DISK, until=30 * DAY, look=600, db=DATABASE, slow=slow) is None


@pytest.mark.parametrize("supply", Supply)
def test_no_task_pays_for_what_grows_outside_the_tasks(supply):
    assert ended(supply, outside=ramp(0, 60, 800), starting=task(ramp(0, 60, 200))) is None


def test_ample_room_needs_few_looks_and_no_measurements():
    for supply in (Supply.MEMORY, Supply.DISK):
        watch = SupplyWatch(SupplyLevel(supply, "", 16 << 30, 12 << 30))
        watch.record([], 0)
        watch.observe(watch.level._replace(free=watch.level.free - MIB), 30)
        assert watch.seconds_to_next_look(30) == SLOWEST_LOOK
        assert not watch.needs_holdings(30)


def test_the_history_of_a_task_stays_short():
    watch = SupplyWatch(SupplyLevel(Supply.MEMORY, "", 1000, 500))
    for now in range(5_000):
        watch.record([Holding("web", now)], now)
    assert len(watch._marks["web"]) < 30


def test_a_database_whose_cache_has_been_full_for_an_hour_is_spared_for_a_small_leak():
    db = task(ramp(DAY - 5_400, 1_800, 880), rank=DataRank.FILES)
    leak = task(ramp(DAY, 600, 120))
    assert ended(until=DAY + 600, look=10, db=db, leak=leak) == "leak"


def test_a_volume_that_can_suddenly_be_counted_has_not_grown():
    watch = SupplyWatch(SupplyLevel(Supply.DISK, "", 1000 * MIB, 100 * MIB))
    for now in range(95):
        # Until then, reading the volume took too long, or a second task had mounted it.
        size, counted = (900 * MIB, frozenset({"data"})) if now >= 90 else (0, frozenset())
        db = Holding("db", size, rank=DataRank.FILES, lasting=size, counted=counted)
        site = Holding("site", 0, rank=DataRank.FILES, writes_data=True)
        watch.observe(watch.level._replace(free=(100 - now) * MIB), now)
        watch.record([db, site], now)
        assert watch.task_to_end(now) is None


@pytest.mark.parametrize("supply", [Supply.DISK, Supply.INODES])
@pytest.mark.parametrize(
    ("rank", "neighbour", "is_ended"),
    [
        (DataRank.FILES, DataRank.DATABASE, True),
        (DataRank.DATABASE, DataRank.DATABASE, False),
        (DataRank.DATABASE, DataRank.FILES, False),
    ],
)
def test_a_task_that_fills_its_volume_is_ended_only_for_one_with_more_to_lose(
    supply, rank, neighbour, is_ended
):
    filler = task(ramp(15, 60, 1000), rank=rank, writes_data=True)
    other = task(ramp(0, 1, 100), rank=neighbour, writes_data=neighbour is DataRank.FILES)
    assert ended(supply, filler=filler, other=other) == ("filler" if is_ended else None)


def test_no_task_is_ended_for_a_database_once_nothing_is_left_to_save():
    filler = task(ramp(60, 0.1, 1000), rank=DataRank.FILES)
    db = task(ramp(0, 1, 880), rank=DataRank.DATABASE)
    assert ended(Supply.DISK, filler=filler, db=db) is None


def on_short_node(supply=Supply.DISK, **tasks):
    """Three quarters of the margin are left, as after an ending."""
    used = 1000 - supply.margin(1000) * 3 / 4
    return ended(supply, outside=lambda _: used, **tasks)


@pytest.mark.parametrize("supply", [Supply.DISK, Supply.INODES])
@pytest.mark.parametrize("rank", [DataRank.NONE, DataRank.FILES])
def test_a_writer_that_starts_on_a_nearly_full_disk_is_ended_before_it_fills_it(supply, rank):
    use = ramp(0, 100, 100)
    db = task(lambda _: 0, rank=DataRank.DATABASE)
    assert on_short_node(supply, db=db, writer=task(use, lasting=use, rank=rank)) == "writer"


def test_a_site_that_logs_is_spared_while_a_database_takes_the_last_of_a_short_disk():
    log = ramp(0, 100, 25)
    db = task(ramp(0, 100, 75), rank=DataRank.DATABASE)
    assert on_short_node(db=db, site=task(log, lasting=log)) is None


def test_a_service_that_starts_in_the_last_memory_of_a_short_node_is_spared():
    assert on_short_node(Supply.MEMORY, starting=task(ramp(0, 60, 55))) is None


@pytest.mark.parametrize("supply", [Supply.DISK, Supply.INODES])
@pytest.mark.parametrize("rank", [DataRank.NONE, DataRank.FILES])
def test_a_small_writer_on_a_short_disk_is_ended_only_for_a_task_with_more_to_lose(supply, rank):
    writer = task(ramp(0, 100, supply.margin(1000) * 0.7), lasting=lambda _: 0, rank=rank)
    db = task(lambda _: 0, rank=DataRank.DATABASE)
    assert on_short_node(supply, writer=writer, site=task(lambda _: 0)) is None
    assert on_short_node(supply, writer=writer, db=db) == "writer"
