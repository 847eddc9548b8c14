//! Tests of the retry timing of status updates.

use tepui_agent_core::Input;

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
