"""The page on Redis clients shows the settings that the failover matrix tests."""

import re
import textwrap
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SHOWN = re.compile(r"^```(?:python|js|go|java)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
TESTED = re.compile(r"manual: begin\n(.*?)^[^\n]*manual: end$", re.MULTILINE | re.DOTALL)


def test_page_shows_the_settings_of_the_drivers() -> None:
    drivers = [path for path in (ROOT / "tests/failover/redis_drivers").iterdir() if path.is_file()]
    tested = [textwrap.dedent(code) for driver in drivers for code in TESTED.findall(driver.read_text())]
    assert len(tested) == 5
    assert sorted(SHOWN.findall((ROOT / "docs/redis-clients.md").read_text())) == sorted(tested)
