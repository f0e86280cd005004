"""Upgrades from release 0.1.0, whose unit had a dynamic user and overrode `node.data_dir`."""

import pytest
from installation import (
    CONFIG,
    DATA,
    ENVIRONMENT,
    assert_service_owns,
    back_up_and_restore,
    blocks,
    configure_cluster,
    copy_from_tarball,
    install_deb,
    install_tarball,
    start,
    value,
)

KEEP = "--force-confold"
DROP_IN = "/etc/systemd/system/holdfastd.service.d/override.conf"
VARIABLE = "HOLDFAST__NODE__DATA_DIR"
MOUNT_DISK = "install -d -m 700 /var/lib/private{,/holdfast} && mount -t tmpfs disk /var/lib/private/holdfast"


def start_with_data(machine):
    start(machine)
    machine.run("holdfast set kept yes")
    assert machine.run(f"readlink {DATA}") == "private/holdfast"


def assert_runs_new_unit(machine, directory=DATA):
    assert value(machine, "kept") == "yes"
    machine.run(f"grep ^holdfast: /etc/passwd && test ! -L {DATA}")
    assert machine.run("systemctl show --property=DynamicUser holdfastd") == "DynamicUser=no"
    assert_service_owns(machine, directory)


def assert_upgraded(machine, directory=DATA):
    assert_runs_new_unit(machine, directory)
    back_up_and_restore(machine, directory)


@pytest.mark.parametrize(
    ("files", "directory"),
    [
        pytest.param({}, DATA, id="unchanged"),
        pytest.param({CONFIG: "node:\n  data_dir: ./holdfast-data\n"}, DATA, id="relative"),
        pytest.param({CONFIG: "logging: {requests: errors}\n"}, DATA, id="unset"),
        pytest.param({CONFIG: f"node: {{data_dir: {DATA}/data}}\n"}, DATA, id="overridden"),
        pytest.param({ENVIRONMENT: f"{VARIABLE}={DATA}/data\n"}, f"{DATA}/data", id="environment"),
        pytest.param(
            {CONFIG: "node: {data_dir: /mnt}\n", DROP_IN: f"[Service]\nEnvironment={VARIABLE}={DATA}/data\n"},
            f"{DATA}/data",
            id="drop-in",
        ),
    ],
)
def test_stopped_service_upgrades_with_its_data(machine, earlier_deb, deb, files, directory):
    install_deb(machine, earlier_deb)
    for path, text in files.items():
        machine.write(path, text)
    machine.run("systemctl daemon-reload")
    start_with_data(machine)
    machine.run("systemctl stop holdfastd")

    install_deb(machine, deb, KEEP if CONFIG in files else "")
    start(machine)
    assert_upgraded(machine, directory)


def test_directory_outside_the_state_directory_upgrades(machine, earlier_deb, deb):
    install_deb(machine, earlier_deb)
    machine.write(ENVIRONMENT, f"{VARIABLE}=/srv/cache\n")
    machine.write(DROP_IN, "[Service]\nReadWritePaths=/srv/cache\n")
    machine.run("install -d -m 777 /srv/cache && systemctl daemon-reload")
    start_with_data(machine)
    machine.run("chown holdfast: /srv/cache && chmod 700 /srv/cache && systemctl stop holdfastd")
    install_deb(machine, deb)
    start(machine)
    assert_upgraded(machine, "/srv/cache")


def test_data_on_its_own_disk_upgrades(machine, earlier_deb, deb):
    machine.run(MOUNT_DISK)
    install_deb(machine, earlier_deb)
    start_with_data(machine)
    install_deb(machine, deb)
    machine.run("systemctl restart holdfastd")
    assert value(machine, "kept") == "yes"
    back_up_and_restore(machine)


@pytest.mark.parametrize("runbook", ["recover", "restore"])
def test_runbooks_work_before_the_first_start(machine, earlier_deb, deb, runbook):
    install_deb(machine, earlier_deb)
    machine.run(f"echo '# edited' >> {CONFIG}")
    start_with_data(machine)
    machine.run("holdfast snapshot save backup.snap && systemctl stop holdfastd")
    install_deb(machine, deb, KEEP)
    machine.run(f"test -L {DATA}")
    if runbook == "recover":
        assert f"kept in {DATA}/epoch-" in machine.run(blocks("recovery.md", "Recover from a lost quorum")[1])
    else:
        machine.run("".join(blocks("recovery.md", "Restore a backup")))
    assert value(machine, "kept") == "yes"
    assert_service_owns(machine)


def test_package_rolls_back_and_upgrades_again(new_machine, earlier_deb, deb):
    # The others stay on the earlier release, so that the feature level does not rise.
    machines = [new_machine() for _ in range(3)]
    for member in machines:
        install_deb(member, earlier_deb)
    configure_cluster(machines)
    start(*machines)
    machine = machines[0]
    start_with_data(machine)
    for number, package in enumerate([deb, earlier_deb, deb]):
        machine.run(f"holdfast set step {number} && systemctl stop holdfastd")
        install_deb(machine, package, KEEP)
        start(machine)
        assert value(machine, "step") == str(number)
    assert_runs_new_unit(machine)


def test_tarball_upgrades_over_the_old_configuration(machine, earlier_tarball, tarball):
    copy_from_tarball(machine, earlier_tarball)
    start_with_data(machine)
    machine.run("systemctl stop holdfastd")
    install_tarball(machine, tarball)
    start(machine)
    assert_upgraded(machine)


def test_new_unit_refuses_to_start_beside_the_old_data(machine, earlier_tarball, tarball):
    machine.write(CONFIG, f"node: {{data_dir: {DATA}/data}}\n")
    copy_from_tarball(machine, earlier_tarball)
    start_with_data(machine)
    machine.run("holdfast snapshot save backup.snap && systemctl stop holdfastd")
    install_tarball(machine, tarball)

    advice = f"set `node.data_dir: {DATA}`"
    machine.attempt("systemctl start holdfastd")
    machine.until(f"systemctl is-failed holdfastd && journalctl -u holdfastd | grep -F '{advice}'")
    code, output = machine.attempt(blocks("recovery.md", "Restore a backup")[1])
    assert code == 2 and advice in output, output
    machine.write(CONFIG, f"node: {{data_dir: {DATA}}}\n")
    start(machine)
    assert_upgraded(machine)


def test_new_unit_refuses_to_start_beside_a_mounted_disk(machine, earlier_tarball, tarball):
    machine.run(MOUNT_DISK)
    copy_from_tarball(machine, earlier_tarball)
    start_with_data(machine)
    machine.run("systemctl stop holdfastd")
    install_tarball(machine, tarball)

    machine.attempt("systemctl start holdfastd")
    machine.until("journalctl -u holdfastd | grep 'The data is still in /var/lib/private/holdfast'")
    machine.run(f"systemctl stop holdfastd && test ! -e {DATA}/identity")
    machine.run(f"mount --bind /var/lib/private/holdfast {DATA} && systemctl reset-failed")
    start(machine)
    assert_upgraded(machine)
