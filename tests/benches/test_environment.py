"""Checks the environment that the harness gives to servers."""

import os

from harness.process import spawn


def variables_of_server(directory):
    with spawn(["env"], directory / "env.log") as server:
        assert server.process.wait() == 0
        return server.log.read_text().splitlines()


def test_server_inherits_current_variables_except_overrides(tmp_path, monkeypatch):
    for name in ("INHERITED", "HOLDFAST__VERSION", "OTEL_SERVICE_NAME"):
        monkeypatch.setenv(name, "marker")
    assert [line for line in variables_of_server(tmp_path) if line.endswith("=marker")] == ["INHERITED=marker"]


def test_server_starts_while_a_variable_is_deleted(tmp_path, monkeypatch):
    list_names = type(os.environ).__iter__

    def list_then_delete(environment):
        names = list(list_names(environment))
        environment.pop("DELETED", None)
        return iter(names)

    monkeypatch.setenv("DELETED", "marker")
    monkeypatch.setenv("KEPT", "marker")
    monkeypatch.setattr(type(os.environ), "__iter__", list_then_delete)
    assert [line for line in variables_of_server(tmp_path) if line.endswith("=marker")] == ["KEPT=marker"]
