"""A declared identifier biases no metric, except visibly in a study that began before protocol 7."""

import numpy as np
import pytest
from msgspec.structs import replace

from appliance.protocol.settings import Data, Privacy
from appliance.protocol.versioning import ALL_ROWS_VERSION
from tests.simulated.virtual.earlier_release import EarlierRelease
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start
from tests.simulated.virtual.table_studies import consortium, is_finished, study

PERSONS = 60
MOST_PERIODS = 12


def write_periods(path, seed, events):
    """Write one row for each period until a person's event. Return the numbers of rows and of events."""
    periods = np.random.default_rng(seed).integers(1, MOST_PERIODS + 1, PERSONS)
    lines = ["id,x,y\n"]
    for person, count in enumerate(periods):
        lines += [f"p{seed}-{person},{period},{int(events(person, period, count))}\n" for period in range(count)]
    path.write_text("".join(lines))
    return len(lines) - 1, sum(line.endswith(",1\n") for line in lines)


def in_last_period(_, period, count):
    return period == count - 1


def of_five_persons(person, *_):
    return person < 5


async def declare_tables(cluster, events_by_site):
    """Give each site a separate validation file, and return the numbers of rows and events in all of them."""
    totals = np.zeros(2, int)
    for index, (site, events) in enumerate(events_by_site.items()):
        training, validation = cluster.folder / f"{site}.csv", cluster.folder / f"{site}-validation.csv"
        write_periods(training, index, in_last_period)
        totals += write_periods(validation, 10 + index, events)
        table = Data("table", training, held_out=validation, id="id")
        cluster.configure([site], data={**cluster.configs[site].data, "table": table})
        await cluster.stop(site)
        cluster.start(site)
    await cluster.wait_for_leader()
    return tuple(totals)


def trees(name):
    return study(name, "trees", last=4, privacy=Privacy("sum", site_metrics="shared", site_calibration="shared"))


@pytest.fixture
def earlier_release():
    with EarlierRelease(ALL_ROWS_VERSION - 1) as release:
        yield release


def warns_of_bias(summary):
    return any("biased" in note for note in summary.notes if note not in summary.detail_notes + summary.method_notes)


@on_virtual_time
async def test_study_evaluates_all_rows_and_warns_only_if_it_began_before_protocol_7(tmp_path, earlier_release):
    async with consortium(tmp_path, founders=3) as (cluster, _):
        rows, events = await declare_tables(cluster, dict.fromkeys(cluster.configs, in_last_period))
        earlier = trees("earlier")
        await start(cluster, "node0", replace(earlier, rounds=replace(earlier.rounds, interval_s=5.0)))
        await cluster.until(lambda: any(model.study == "earlier" and model.judged for model in cluster.lineage))
        await earlier_release.upgrade(cluster)
        assert not is_finished(cluster, "earlier")
        await start(cluster, "node0", trees("later"))
        await cluster.until(lambda: is_finished(cluster, "earlier", "later"), within_s=300)
        await cluster.run(2)

        limited, complete = cluster["node1"].summary("earlier"), cluster["node1"].summary("later")
        data = cluster["node1"]._core.studies.by_name["earlier"].progress.data
        assert not cluster.faults()

    assert data.validation_changes
    assert limited.groups[-1].rows == rows
    assert warns_of_bias(limited)

    (pooled,) = complete.groups
    assert (pooled.rows, pooled.events) == (rows, events)
    assert not warns_of_bias(complete)
    assert len(pooled.calibration) > 1
    assert min(point.rows for point in pooled.calibration) > 9 * MOST_PERIODS
    assert all(sum(point.rows for point in site.calibration) == site.rows for site in complete.by_site)


@on_virtual_time
async def test_class_of_few_persons_counts_in_the_total_but_is_in_no_figure_of_its_site(tmp_path):
    async with consortium(tmp_path, founders=3) as (cluster, _):
        outcomes = {"node0": in_last_period, "node1": in_last_period, "node2": of_five_persons}
        rows, events = await declare_tables(cluster, outcomes)
        await start(cluster, "node0", trees("s"))
        await cluster.until(lambda: is_finished(cluster, "s"))
        await cluster.run(2)
        summary = cluster["node1"].summary("s")
        assert cluster["node1"].status().judged.coverage == "all"
        assert cluster["node1"].status().judged.has_small_class

    assert events - 2 * PERSONS >= 10, "the rows would pass for persons"
    assert (summary.groups[-1].rows, summary.groups[-1].events) == (rows, events)
    withheld = {site.name for site in summary.by_site if site.is_withheld}
    assert withheld == {"node0", "node2"}, "the total less two sites would give the third"


@pytest.mark.parametrize(("persons_with_events", "is_withheld"), [(29, False), (10, False), (9, True)])
@on_virtual_time
async def test_figures_of_one_site_need_ten_persons_in_each_class(tmp_path, persons_with_events, is_withheld):
    lines = ["id,x,y\n"]
    for person in range(29):
        lines += [f"v{person},{visit},{int(person < persons_with_events and visit % 2)}\n" for visit in range(36)]

    async with consortium(tmp_path, founders=3) as (cluster, _):
        await declare_tables(cluster, dict.fromkeys(cluster.configs, in_last_period))
        (cluster.folder / "node0-validation.csv").write_text("".join(lines))
        alone = Privacy("sum", sites=("node0",), trusted_sites=True)
        await start(cluster, "node0", study("s", "trees", last=4, privacy=alone))
        await cluster.until(lambda: is_finished(cluster, "s"))
        await cluster.run(2)
        (total,) = cluster["node1"].summary("s").groups
        assert cluster["node1"].status().judged.coverage == "one"

    assert total.rows == 1024, "the count is rounded, as in any sum without site metrics"
    assert total.is_withheld == is_withheld
    assert ("auroc" in total.estimates) != is_withheld
