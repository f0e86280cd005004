"""Makes the benchmarks' package, which reserves ports, importable."""

import sys
from pathlib import Path

# A pytest.ini here would not apply when one command also runs other directories.
sys.path.append(str(Path(__file__).resolve().parents[1] / "benches"))
