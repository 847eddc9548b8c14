//! Tests of the retry timing of status updates, and of the notices of a stalled journal.

use tepui_agent_core::Input;
use tepui_proto::drain::guard_label;
use tepui_proto::v1::{Labels, TaskState};

use crate::rig::{Rig, key};

#[test]
fn time_in_the_masters_queue_does_not_trigger_a_retry() {
    let mut rig = Rig::registered();
    rig.run("t", 1);
    let wait = |rig: &mut Rig, seconds: u64| {
        for _ in 0..seconds {
            rig.wait(1_000);
            rig.ping();
        }
        rig.updates().len()
    };
    let call = rig.sent.iter().find(|call| call.update.is_some()).cloned().unwrap();
    assert_eq!(wait(&mut rig, 8), 1);
    rig.input(Input::CallAccepted(Box::new(call.clone())));
    assert_eq!(wait(&mut rig, 9), 1, "the framework has had less than ten seconds");
    assert_eq!(wait(&mut rig, 1), 2);
    let uuid = call.update.clone().and_then(|update| update.status?.uuid).unwrap();
    rig.acknowledge("t", uuid);
    rig.input(Input::Launched { task: key("t"), pid: 7 });
    // A response that arrives after the acknowledgement has no effect.
    rig.input(Input::CallAccepted(Box::new(call)));
    assert_eq!(wait(&mut rig, 60), 3, "the master has not accepted the next update yet");
    let call = rig.sent.iter().rfind(|call| call.update.is_some()).cloned().unwrap();
    rig.input(Input::CallAccepted(Box::new(call)));
    assert_eq!(wait(&mut rig, 9), 3);
    assert_eq!(wait(&mut rig, 1), 4);
    // A new link resends the update, regardless of the previous attempt.
    rig.input(Input::LinkDown);
    rig.register();
    assert_eq!(rig.updates().len(), 5);
}

#[test]
fn a_stalled_journal_withdraws_the_health_of_dead_tasks_only() {
    let mut rig = Rig::registered();
    for (task, seq) in [("dead", 1), ("alive", 2)] {
        rig.run_with(task, seq, |run| {
            run.framework.as_mut().unwrap().labels = Some(Labels { labels: vec![guard_label()] });
        });
        rig.input(Input::Launched { task: key(task), pid: 7 });
    }
    rig.acknowledge_all();
    rig.sent.clear();

    rig.slow_disk = true;
    rig.exit("dead", 256);
    for second in 0..=10 {
        rig.ping();
        assert_eq!(rig.updates(), vec![("dead".to_owned(), TaskState::TaskRunning); second / 5]);
        rig.wait(1_000);
    }
    assert!(rig.statuses().iter().all(|status| status.healthy == Some(false) && status.uuid.is_none()));

    rig.sent.clear();
    rig.sync(usize::MAX);
    assert_eq!(rig.states(), [TaskState::TaskFailed]);
}
