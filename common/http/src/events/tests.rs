//! Tests of event queues and their shared budget.

use std::time::Duration;

use super::*;
use crate::budget::{ACCOUNT, RequestAccount, ServerBudgets};

const MIB: usize = 1 << 20;
const LIMITS: QueueLimits = QueueLimits { records: 1 << 20, bytes: MIB };

fn open_with(budget: &EventBudget, bytes: usize) -> (EventSender, EventReceiver) {
    let (sender, receiver) = budget.open(LIMITS);
    sender.send(budget.record(vec![0; bytes].into())).unwrap();
    (sender, receiver)
}

fn take(receiver: &EventReceiver) -> Option<Bytes> {
    match receiver.poll_record(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(record) => record,
        Poll::Pending => panic!("the queue is open and empty"),
    }
}

fn attach(receiver: &EventReceiver) -> CancellationToken {
    let connection = CancellationToken::new();
    let account = RequestAccount::for_connection(ServerBudgets::new(), connection.clone());
    ACCOUNT.sync_scope(account, || receiver.attach());
    connection
}

fn assert_empty(budget: &EventBudget) {
    assert_eq!((budget.used(), budget.0.releasing.load(Relaxed)), (0, 0));
    assert!(lock(&budget.0.queues).all.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_stalled_queue_is_evicted_before_a_larger_new_one() {
    let budget = EventBudget::new(8 * MIB);
    let stalled = [(); 2].map(|()| open_with(&budget, 3 * MIB));
    let idle = budget.open(LIMITS);
    assert_eq!(budget.evict(), None);

    tokio::time::advance(Duration::from_secs(1)).await;
    let new = open_with(&budget, 4 * MIB);
    assert_eq!([budget.evict(), budget.evict()], [Some(stalled[0].0.id()), None]);
    assert!(!stalled[0].0.is_open() && take(&stalled[0].1).is_none());
    assert!(attach(&stalled[0].1).is_cancelled() && idle.0.is_open());
    assert_eq!(take(&new.1).unwrap().len(), 4 * MIB);

    drop((stalled, idle, new));
    assert_empty(&budget);
}

#[tokio::test(start_paused = true)]
async fn a_record_is_charged_until_it_is_written_even_after_its_stream_has_ended() {
    let budget = EventBudget::new(8 * MIB);
    let (sender, receiver) = open_with(&budget, 4 * MIB);
    let id = sender.id();
    let connection = attach(&receiver);
    let unwritten = take(&receiver);
    drop((sender, receiver));

    let others = [(); 2].map(|()| open_with(&budget, 3 * MIB));
    assert_eq!([budget.evict(), budget.evict()], [Some(id), None], "one eviction is enough");
    assert!(connection.is_cancelled() && budget.used() > 10 * MIB);

    drop((unwritten, others));
    assert_empty(&budget);
}

#[test]
fn a_shared_record_is_charged_once_and_each_place_in_a_queue_too() {
    let budget = EventBudget::new(2 * MIB);
    let queues: Vec<_> = (0..100).map(|_| budget.open(LIMITS)).collect();
    let broadcast = |bytes| {
        let record = budget.record(vec![0; bytes].into());
        queues.iter().for_each(|(sender, _)| sender.send(record.clone()).unwrap());
    };
    broadcast(MIB / 2);
    assert_eq!(budget.evict(), None);

    (0..1_000).for_each(|_| broadcast(1));
    assert!(budget.used() > 100_000 * size_of::<Entry>());
    while budget.evict().is_some() {}
    assert!(budget.used() <= 2 * MIB && queues.iter().any(|(sender, _)| sender.is_open()));
}

#[tokio::test(start_paused = true)]
async fn one_record_above_the_budget_can_stay_but_not_two() {
    let budget = EventBudget::new(MIB);
    let first = open_with(&budget, 2 * MIB);
    assert_eq!(budget.evict(), None);

    let second = open_with(&budget, 2 * MIB);
    assert_eq!([budget.evict(), budget.evict()], [Some(first.0.id()), None]);
    assert_eq!(take(&second.1).unwrap().len(), 2 * MIB);
}

#[test]
fn a_snapshot_precedes_the_queued_records_and_is_charged() {
    let budget = EventBudget::new(8 * MIB);
    let (sender, receiver) = open_with(&budget, 1);
    receiver.prepend([MIB, 2 * MIB].map(|bytes| budget.record(vec![0; bytes].into())).into());
    sender.send(budget.record(vec![0; 2].into())).unwrap();
    drop(sender);

    assert!(budget.used() > 3 * MIB);
    let lengths: Vec<_> = std::iter::from_fn(|| take(&receiver)).map(|record| record.len()).collect();
    assert_eq!(lengths, [MIB, 2 * MIB, 1, 2]);
}
