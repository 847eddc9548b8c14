"""Schedulers and supervised drivers, against the cluster."""

import json
import time
from pathlib import Path

import pytest
from cluster import until

import tepui
from tepui.events import to_offer, to_task_infos

STEPS = Path(__file__).parents[3] / "examples/python/steps.py"


def expect(scheduler, kind, condition=lambda event: True):
    """Returns the next such event, and declines the offers before it."""
    deadline = time.monotonic() + 40
    for event in scheduler:
        if isinstance(event, kind) and condition(event):
            return event
        if isinstance(event, tepui.Offer):
            scheduler.decline(event, refuse_seconds=0.2)
        assert time.monotonic() < deadline, f"timed out waiting for {kind.__name__}"
    raise AssertionError("the scheduler has ended")


def expect_state(scheduler, task_id, *states):
    return expect(scheduler, tepui.Update, lambda update: update.task_id == task_id and update.state in states)


def start(scheduler, task_id, command="exec sleep 600"):
    scheduler.launch(expect(scheduler, tepui.Offer), tepui.Task(task_id, command))
    expect_state(scheduler, task_id, "TASK_RUNNING")


def test_a_scheduler_keeps_its_tasks_and_calls_through_a_leader_kill(cluster, client, tmp_path):
    with client.scheduler("survivor") as scheduler:
        start(scheduler, "ends", f"until [ -e {tmp_path}/gate ]; do sleep 0.1; done")
        start(scheduler, "killed")
        offer = expect(scheduler, tepui.Offer)

        with cluster.leader_killed():
            (tmp_path / "gate").touch()
            scheduler.launch(offer, tepui.Task("lost", "true"))
            scheduler.kill("killed")

            ends = {}
            while len(ends) < 3:
                update = expect(scheduler, tepui.Update, lambda update: update.is_terminal)
                ends.setdefault(update.task_id, update.state)

        assert ends.pop("lost") in ("TASK_DROPPED", "TASK_LOST")
        assert ends == {"ends": "TASK_FINISHED", "killed": "TASK_KILLED"}
        scheduler.teardown()
        assert list(scheduler) == []


def test_a_scheduler_leaves_a_frozen_leader_and_stays_suppressed(cluster, client):
    with client.scheduler("watcher") as scheduler:
        scheduler.suppress()
        first = expect(scheduler, tepui.Subscribed)
        with cluster.leader_frozen():
            assert "replaced the leader" in expect(scheduler, tepui.Disconnected).reason
            assert expect(scheduler, tepui.Subscribed) == first

        assert isinstance(next(scheduler), tepui.Tick)
        scheduler.revive()
        expect(scheduler, tepui.Offer)
        scheduler.teardown()


def test_a_new_process_takes_over_the_tasks_and_the_updates_that_were_not_acknowledged(client):
    first = client.scheduler("handed-over", manual_acknowledgements=True)
    first.launch(expect(first, tepui.Offer), tepui.Task("kept", "exec sleep 600"))
    unacknowledged = expect(first, tepui.Update)

    with client.scheduler("handed-over", framework_id=first.framework_id) as second:
        expect(second, tepui.Update, lambda update: update.raw.get("uuid") == unacknowledged.raw["uuid"])
        with pytest.raises(tepui.SubscriptionError):
            expect(first, tepui.Disconnected)

        second.reconcile(["never-launched"])
        expect_state(second, "never-launched", "TASK_LOST")
        offer = expect(second, tepui.Offer)
        for task in (tepui.Task("kept", "true"), tepui.Task("huge", "true", cpus=1000)):
            with pytest.raises(tepui.Invalid):
                second.launch(offer, task)
        second.teardown()

    with pytest.raises(tepui.SubscriptionError):
        expect(client.scheduler("handed-over", framework_id=first.framework_id), tepui.Subscribed)


def test_tasks_take_reserved_resources_first_and_no_volume():
    def scalar(name, value, **fields):
        return {"name": name, "type": "SCALAR", "scalar": {"value": value}, **fields}

    reserved = {"reservations": [{"role": "web"}]}
    resources = [scalar("cpus", 0.2), scalar("cpus", 0.1, **reserved), scalar("disk", 9, disk={"persistence": {}})]
    offer = to_offer({"id": {"value": "o"}, "agent_id": {"value": "a"}, "hostname": "h", "resources": resources})
    tasks = (tepui.Task("a", "true", cpus=0.2, mem=0), tepui.Task("b", "true", cpus=0.1, mem=0))
    assert offer.scalars == {"cpus": 0.3}
    assert offer.fits(*tasks) and not offer.fits(*tasks, tasks[1])

    taken = [info["resources"] for info in to_task_infos(offer, tasks)]
    assert taken == [[scalar("cpus", 0.1, **reserved), scalar("cpus", 0.1)], [scalar("cpus", 0.1)]]


def test_the_example_runs_each_step_once_through_a_driver_kill_and_a_leader_kill(cluster, client, tmp_path):
    steps = tmp_path / "steps"
    steps.touch()
    command = f"echo $STEP >> {steps}; until [ -e {tmp_path}/$STEP ]; do sleep 0.05; done"
    driver = client.submit_driver("killed-steps", STEPS, args=[command], lease=60)

    def finish(*numbers):
        for number in numbers:
            (tmp_path / str(number)).touch()
        until(lambda: str(numbers[-1] + 1) in steps.read_text(), "the next step")

    finish(0)
    assert cluster.kill_processes("TEPUI_DRIVER_NAME=killed-steps")
    finish(1)
    with cluster.leader_killed():
        finish(2, 3)
    (tmp_path / "4").touch()

    status = driver.wait(60)
    assert (status.state, status.generation) == ("finished", 2)
    assert steps.read_text().split() == list("01234")
    assert driver.logs() == "generation 2 has finished\n"


@pytest.fixture
def become(cluster, client, monkeypatch, tmp_path):
    """Submits a driver that does nothing, and gives this process its environment. Returns its handle."""

    def become(name, lease):
        program = tmp_path / "idle.py"
        program.write_text("import json, os, time\nprint(json.dumps(dict(os.environ)))\ntime.sleep(600)")
        driver = client.submit_driver(name, program, lease=lease, spec={"supervise": {"policy": "NEVER"}})
        until(lambda: driver.status().state == "running", "the driver")

        monkeypatch.delenv("TEPUI_CLIENT_FILE")
        for variable, value in json.loads(until(driver.logs, "its environment")).items():
            if variable.startswith("TEPUI_"):
                monkeypatch.setenv(variable, value)
        return driver

    return become


def test_registers_check_versions_and_a_replaced_generation_is_fenced(become):
    handle = become("fenced", lease=0)
    losses = []
    with tepui.Driver(on_lost=losses.append) as driver:
        registers = driver.registers
        assert registers.get("a") == tepui.Register(None, 0)
        version = registers.cas("a", 0, b"")
        assert registers.get("a") == tepui.Register(b"", version)
        with pytest.raises(tepui.Conflict):
            registers.cas("a", version + 1, "other")

        version = registers.cas("a", registers.delete("a", version), "é")
        assert handle.registers.list() == {"a": tepui.Register("é".encode(), version)}

        handle.restart()
        until(lambda: handle.status().generation == 2, "the next generation")
        with pytest.raises(tepui.Fenced):
            registers.cas("a", version, "stale")
        until(lambda: losses, "the loss of the lease")

    assert handle.registers.get("a").value == "é".encode()
    handle.kill()
    assert handle.wait(60).state == "killed"


def test_a_lease_ends_while_no_master_responds(cluster, become):
    # The idle program renews nothing, so this process must acquire the lease before it ends.
    become("cut-off", lease=6)
    losses = []
    with tepui.Driver(on_lost=losses.append), cluster.masters_frozen():
        until(lambda: losses, "the loss of the lease")
    assert [str(loss) for loss in losses] == ["the lease was not renewed in time"]


def test_a_driver_reports_its_exception(cluster, client, tmp_path):
    program = tmp_path / "it's failing.py"
    program.write_text("import sys, tepui\nwith tepui.Driver():\n    raise ValueError(sys.argv[1])")
    driver = client.submit_driver("failing", program, args=["no $input"], spec={"supervise": {"policy": "NEVER"}})
    assert driver.wait(60).state == "failed"
    assert "ValueError: no $input" in cluster.cli("drivers", "failing")
