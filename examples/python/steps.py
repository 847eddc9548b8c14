"""A supervised framework that runs a command for five steps in turn, and resumes after any failure."""

import sys

import tepui

with tepui.Driver() as driver, driver.scheduler() as scheduler:
    saved = driver.registers.get("step")
    step = int(saved.value or 0)
    version = saved.version

    # An earlier generation may have launched this step. If not, the answer is a terminal update.
    scheduler.reconcile([f"step-{step}"])
    is_due = False

    while step < 5:
        task = tepui.Task(f"step-{step}", sys.argv[1], cpus=0.1, mem=32, env={"STEP": str(step)})
        match next(scheduler):
            case tepui.Offer() as offer if is_due and offer.fits(task):
                scheduler.launch(offer, task)
                is_due = False
            case tepui.Offer() as offer:
                scheduler.decline(offer)
            case tepui.Update() as update if update.task_id == task.id and update.is_terminal:
                if update.state == "TASK_FINISHED":
                    step += 1
                    version = driver.registers.cas("step", version, str(step))
                is_due = True
                scheduler.revive()

    print(f"generation {driver.generation} has finished")
