import pytest


@pytest.fixture(autouse=True)
def keep_clients_on_loopback(monkeypatch, tmp_path):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "aws"))
    monkeypatch.setenv("no_proxy", "127.0.0.1")
