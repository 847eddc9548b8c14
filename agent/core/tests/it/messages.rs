//! Tests of the buffering of executor messages while the agent is not registered.

use tepui_agent_core::{ExecutorKey, Input, RecoveredProcess};

use crate::rig::Rig;

impl Rig {
    fn send_message(&mut self, data: &[u8]) {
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
fn messages_sent_before_registration_are_forwarded_once() {
    let mut rig = without_master();
    rig.restart_with(
        vec![],
        vec![(ExecutorKey::new("f", "e"), RecoveredProcess::Running { pid: 9, ran_ms: 0 })],
    );
    rig.subscribe("e", 2, &["t"]);
    rig.send_message(b"one");
    rig.connect();
    rig.send_message(b"two");
    assert!(rig.messages().is_empty());
    rig.confirm_registration();
    assert_eq!(rig.messages(), [b"one", b"two"]);
    rig.input(Input::LinkDown);
    rig.register();
    assert_eq!(rig.messages().len(), 2);
}

#[test]
fn the_message_buffer_is_bounded_in_size_and_count() {
    let mut rig = without_master();
    rig.send_message(&vec![0; 5 << 20]);
    (0..1_000).for_each(|_| rig.send_message(b"more"));
    rig.register();
    assert_eq!(rig.messages(), [b"more"; 256]);
}

#[test]
fn expired_messages_are_dropped() {
    let mut rig = without_master();
    rig.send_message(b"old");
    rig.wait(20_000);
    rig.send_message(b"new");
    rig.wait(20_000);
    rig.register();
    assert_eq!(rig.messages(), [b"new"]);
}
