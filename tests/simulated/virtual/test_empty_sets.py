"""One row does not decide whether a site takes part in a private study."""

import pytest
from msgspec.structs import replace

from appliance.protocol.settings import Privacy
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start
from tests.simulated.virtual.table_studies import consortium, is_finished, states, study


@pytest.mark.parametrize("task", ["network", "trees"])
@on_virtual_time
async def test_private_sites_with_an_empty_set_take_part(tmp_path, task):
    async with consortium(tmp_path) as (cluster, _):
        for site, years in ("node0", [2020, 2024]), ("node1", [2020]), ("node2", [2024]):
            rows = [f"{row / 100},{row % 2},{year}\n" for row in range(100) for year in years]
            (tmp_path / f"{site}.csv").write_text("x,y,year\n" + "".join(rows))
        (tmp_path / "node3.csv").write_text("x,y,year\n" + "0.5,,2020\n0.7,,2024\n" * 50)

        private = study("model", task, 4, privacy=Privacy("sum", epsilon=3.0, sites=tuple(sorted(cluster.up))))
        options = {**private.task.options, "split": {"time": "year", "start": 2022}}
        options.pop("trees", None)
        await start(cluster, "node0", replace(private, task=replace(private.task, options=options)))
        await cluster.until(lambda: is_finished(cluster, "model"), 25)
        assert not cluster.faults()
        assert {entry.updates for entry in states(cluster)["model"].lineage.entries[1:]} == {4}
