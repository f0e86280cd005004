"""Runs the table of scenarios against each library. HOLDFAST_BIN names the directory of holdfastd.

The scenarios mostly wait, so the selected ones run side by side, and each test reports one outcome. With
`--speed-targets`, the run is a benchmark for an idle machine: it also fails if a single call misses its target.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import near_scenarios  # noqa: F401
import pytest
from scenarios import TABLE, Scenario
from scene import Scene, started, started_with_origin, started_with_placement

AT_ONCE = 10
ROWS = {f"{scenario.name}-{library}": (scenario, library) for scenario in TABLE for library in scenario.libraries}


def _marks(scenario: Scenario) -> list[pytest.MarkDecorator]:
    return [pytest.mark.current_server] if scenario.needs_current_server else []


@pytest.fixture(scope="session")
def outcomes(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("clusters")

    def run(scenario, library):
        with ExitStack() as stack:
            if scenario.nodes:
                nodes = stack.enter_context(started(directory, scenario.nodes))
            else:
                nodes = placed.result() if scenario.needs_placement else shared
            scenario.run(Scene(library, nodes, stack, has_speed_targets=request.config.getoption("speed_targets")))

    rows = [item.callspec.params["row"] for item in request.session.items if item.originalname == "test_scenario"]
    with ExitStack() as clusters, ThreadPoolExecutor(AT_ONCE) as pool:
        if any(ROWS[row][0].needs_placement for row in rows):
            placed = pool.submit(clusters.enter_context, started_with_placement(directory))
        shared = clusters.enter_context(started_with_origin(directory))
        yield {row: pool.submit(run, *ROWS[row]) for row in rows}
        pool.shutdown(cancel_futures=True)


@pytest.mark.parametrize("row", [pytest.param(row, marks=_marks(it)) for row, (it, _) in ROWS.items()])
def test_scenario(row, outcomes):
    outcomes[row].result()
