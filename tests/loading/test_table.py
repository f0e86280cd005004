"""Runs the table of scenarios against each library. HOLDFAST_BIN names the directory of holdfastd.

The scenarios mostly wait, so the selected ones run side by side, and each test reports one outcome. With
`--speed-targets`, the run is a benchmark for an idle machine: it also fails if a single call misses its target.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from scenarios import TABLE, Scenario
from scene import Scene, started

AT_ONCE = 10
ROWS = {f"{scenario.name}-{library}": (scenario, library) for scenario in TABLE for library in scenario.libraries}


def _marks(scenario: Scenario) -> list[pytest.MarkDecorator]:
    return [pytest.mark.current_server] if scenario.needs_current_server else []


@pytest.fixture(scope="session")
def outcomes(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("clusters")

    def run(scenario, library):
        with ExitStack() as stack:
            nodes = stack.enter_context(started(directory, scenario.nodes)) if scenario.nodes else shared
            scenario.run(Scene(library, nodes, stack, has_speed_targets=request.config.getoption("speed_targets")))

    rows = [item.callspec.params["row"] for item in request.session.items if item.originalname == "test_scenario"]
    with started(directory, nodes=3, shards=2) as shared, ThreadPoolExecutor(AT_ONCE) as pool:
        yield {row: pool.submit(run, *ROWS[row]) for row in rows}
        pool.shutdown(cancel_futures=True)


@pytest.mark.parametrize("row", [pytest.param(row, marks=_marks(it)) for row, (it, _) in ROWS.items()])
def test_scenario(row, outcomes):
    outcomes[row].result()
