//! What executors say to their frameworks while the agent has no master.

use tepui_agent_core::{ExecutorKey, Found, Input};

use crate::rig::Rig;

impl Rig {
    fn say(&mut self, data: &[u8]) {
        self.input(Input::ExecutorMessage {
            executor: ExecutorKey::new("f", "e"),
            data: data.to_vec().into(),
        });
    }

    fn messages(&self) -> Vec<&[u8]> {
        self.sent.iter().filter_map(|call| Some(call.message.as_ref()?.data())).collect()
    }
}

fn without_master() -> Rig {
    let mut rig = Rig::registered();
    rig.with_executor("t", "e");
    rig.input(Input::LinkDown);
    rig
}

#[test]
fn an_executor_that_is_back_before_its_agent_is_registered_is_heard_once() {
    let mut rig = without_master();
    rig.restart_with(vec![], vec![(ExecutorKey::new("f", "e"), Found::Running { pid: 9, ran_ms: 0 })]);
    rig.subscribe("e", 2, &["t"]);
    rig.say(b"one");
    rig.come_back();
    rig.say(b"two");
    assert!(rig.messages().is_empty());
    rig.confirm();
    assert_eq!(rig.messages(), [b"one", b"two"]);
    rig.input(Input::LinkDown);
    rig.register();
    assert_eq!(rig.messages().len(), 2);
}

#[test]
fn what_waits_is_bounded_in_size_and_number() {
    let mut rig = without_master();
    rig.say(&vec![0; 5 << 20]);
    (0..1_000).for_each(|_| rig.say(b"more"));
    rig.register();
    assert_eq!(rig.messages(), [b"more"; 256]);
}

#[test]
fn what_is_old_is_dropped() {
    let mut rig = without_master();
    rig.say(b"old");
    rig.wait(20_000);
    rig.say(b"new");
    rig.wait(20_000);
    rig.register();
    assert_eq!(rig.messages(), [b"new"]);
}
