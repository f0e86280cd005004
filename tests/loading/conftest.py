"""Makes failed assertions in the scenarios show their values."""

import pytest

pytest.register_assert_rewrite("scenarios")
