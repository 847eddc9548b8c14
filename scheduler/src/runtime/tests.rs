//! Tests of the event loop with the real core and a log that commits immediately: the start and end of a leadership,
//! and the state machine's failure modes.

use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde_json::Value;
use tepui_proto::recordio::Decoder;
use tepui_proto::v1::scheduler::Call;
use tepui_proto::{MediaType, wire};
use tepui_raft_store::{
    Applied, Entry, Lead, Leadership, Members, Peer, ProposeError, ReadError, StateMachine, Status,
};
use tepui_scheduler_core::registry::{Envelope, FEATURE_LEVEL, Operation, RaiseLevel, encode_envelope};
use tepui_scheduler_core::{Config, Master, MasterIdentity, RejectionKind, Reply};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::replication::applied_state::AppliedState;
use crate::replication::replica::Replica;
use crate::replication::role::Role;
use crate::runtime::commit::CommitError;
use crate::runtime::effects::EffectRunner;
use crate::runtime::event_loop::{EventLoop, Parts};
use crate::runtime::handle::{EventLoopHandle, Unavailable};
use crate::runtime::registrar::Registrar;
use crate::runtime::streams::{QueueLimits, StreamReceiver, StreamTable};
use crate::runtime::wording::Wording;
use crate::stats::{Metrics, Stats};

const TIMEOUT: Duration = Duration::from_secs(10);
const SUBSCRIBE: &[u8] = br#"{"type":"SUBSCRIBE","subscribe":{"framework_info":{"user":"u","name":"n"}}}"#;

/// A single-replica log that applies each proposal synchronously, unless the test sets `reject`.
struct InstantLog {
    leadership: watch::Sender<Leadership>,
    machine: Mutex<Registrar>,
    index: AtomicU64,
    reject: std::sync::atomic::AtomicBool,
}

impl Replica for InstantLog {
    fn propose(&self, _: &Lead, command: Bytes) -> BoxFuture<'static, Result<Applied, ProposeError>> {
        if self.reject.load(Ordering::SeqCst) {
            return async { Err(ProposeError::NotLeading { leader: None }) }.boxed();
        }
        let index = self.index.fetch_add(1, Ordering::SeqCst) + 1;
        let responses = self.machine.lock().unwrap().apply(vec![Entry { index, command }]);
        let response = responses.into_iter().next().unwrap();
        async move { Ok(Applied { index, answer: response }) }.boxed()
    }

    fn read_barrier(&self, _: &Lead) -> BoxFuture<'static, Result<u64, ProposeError>> {
        async { Ok(0) }.boxed()
    }

    fn wait_caught_up(&self) -> BoxFuture<'static, Result<u64, ReadError>> {
        async { Ok(0) }.boxed()
    }

    fn contact_age(&self, _term: u64) -> Option<Duration> {
        None
    }

    fn age(&self) -> Option<Duration> {
        None
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    fn members(&self) -> watch::Receiver<Members> {
        watch::channel(Members::default()).1
    }

    fn status(&self) -> Status {
        Status::default()
    }

    fn cluster_id(&self) -> Option<String> {
        Some("cluster".into())
    }
}

struct Fixture {
    log: Arc<InstantLog>,
    applied_state: Arc<AppliedState>,
    handle: EventLoopHandle,
    wait_for_role: watch::Receiver<Role>,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

impl Fixture {
    fn new() -> Fixture {
        let applied_state = AppliedState::new(Vec::new());
        let log = Arc::new(InstantLog {
            leadership: watch::Sender::new(Leadership::Following { leader: None }),
            machine: Mutex::new(Registrar::new(1, FEATURE_LEVEL, applied_state.clone(), Arc::default())),
            index: AtomicU64::new(0),
            reject: false.into(),
        });
        let (handle, messages) = EventLoopHandle::new(16);
        let (streams, closed) = StreamTable::new(QueueLimits { records: 100, bytes: 1 << 20 });
        let (role_sender, wait_for_role) = watch::channel(Role::Following { leader: None });
        let stop = CancellationToken::new();
        let event_loop = EventLoop::new(Parts {
            master: Master::new(Config::default()),
            identity: MasterIdentity { node_id: 1, version: "1.11.0".into(), ..Default::default() },
            node_id: 1,
            replica: log.clone(),
            applied_state: applied_state.clone(),
            runner: EffectRunner::new(
                log.clone(),
                applied_state.clone(),
                streams,
                Arc::new(Stats::new(true)),
            ),
            messages,
            closed,
            role: role_sender,
            metrics: Arc::new(Metrics::new()),
            whitelist: None,
            proposals_in_flight: 16,
            stop: stop.clone(),
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(event_loop.run());
        Fixture { log, applied_state, handle, wait_for_role, stop, tasks }
    }

    fn lead(&self, serial: u64) {
        self.log.leadership.send_replace(Leadership::Leading(Lead { term: 1, node_id: 1, serial }));
    }

    fn follow(&self, leader: Option<(u64, &str)>) {
        let peer = |api: &str| Peer { peer_addr: String::new(), api_addr: api.to_owned() };
        let leader = leader.map(|(id, api)| (id, peer(api)));
        self.log.leadership.send_replace(Leadership::Following { leader });
    }

    async fn wait_for_role(&mut self, predicate: impl FnMut(&Role) -> bool) -> Role {
        tokio::time::timeout(TIMEOUT, self.wait_for_role.wait_for(predicate))
            .await
            .expect("the role in time")
            .unwrap()
            .clone()
    }

    async fn subscribe(&self) -> Result<Records, Unavailable> {
        let call: Call = wire::decode(MediaType::Json, SUBSCRIBE).unwrap();
        let opened = self.handle.subscribe(call, None, None, MediaType::Json, Wording::Tepui).await?;
        Ok(Records { receiver: opened.receiver, decoder: Decoder::new(1 << 20) })
    }
}

struct Records {
    receiver: StreamReceiver,
    decoder: Decoder,
}

impl Records {
    async fn next(&mut self) -> Option<Value> {
        let next = poll_fn(|context| self.receiver.poll_record(context));
        let record = tokio::time::timeout(TIMEOUT, next).await.expect("a record or the end in time")?;
        self.decoder.push(&record);
        let event = self.decoder.next_record().unwrap().expect("a queued record is complete");
        assert_eq!(self.decoder.next_record().unwrap(), None, "a queue item holds exactly one record");
        Some(serde_json::from_slice(&event).unwrap())
    }
}

fn is_serving(role: &Role) -> bool {
    matches!(role, Role::Serving { .. })
}

#[tokio::test]
async fn a_leadership_begins_with_an_epoch_and_leaves_nothing_behind() {
    let mut fixture = Fixture::new();
    assert!(fixture.subscribe().await.is_err());
    fixture.lead(1);
    fixture.wait_for_role(is_serving).await;
    assert_eq!(fixture.applied_state.latest().registry.epoch, 1);
    assert!(fixture.applied_state.local().is_some_and(|local| local.view.serving));
    let mut events = fixture.subscribe().await.unwrap();
    assert_eq!(events.next().await.unwrap()["type"], "SUBSCRIBED");
    assert_eq!(events.next().await.unwrap()["type"], "HEARTBEAT");

    fixture.follow(Some((2, "b:5050")));
    let role = fixture.wait_for_role(|role| !role.is_leader()).await;
    assert_eq!(role, Role::Following { leader: Some("b:5050".into()) });
    assert_eq!(events.next().await, None);
    assert!(fixture.applied_state.local().is_none());
    assert!(fixture.subscribe().await.is_err());

    fixture.lead(2);
    fixture.wait_for_role(is_serving).await;
    assert_eq!(fixture.applied_state.latest().registry.epoch, 2);
    fixture.stop.cancel();
    fixture.tasks.join_next().await.unwrap().unwrap();
    assert_eq!(*fixture.wait_for_role.borrow(), Role::Following { leader: None });
}

#[tokio::test]
async fn a_security_change_needs_a_leader_and_its_level_and_takes_effect_once() {
    let mut fixture = Fixture::new();
    let (handle, version) = (fixture.handle.clone(), fixture.applied_state.watch_security());
    let change = || handle.change_security(Default::default());
    assert_eq!(change().await, Err(CommitError::Unavailable));
    fixture.lead(1);
    fixture.wait_for_role(is_serving).await;
    assert_eq!(change().await, Err(CommitError::FeatureLevel));
    handle.set_voter_level(FEATURE_LEVEL).await.unwrap();
    assert_eq!(change().await, Ok(()));
    assert_eq!(change().await, Err(CommitError::Conflict));
    assert_eq!(*version.borrow(), 1);
}

#[tokio::test]
async fn an_abandoned_subscribe_is_ignored() {
    let mut fixture = Fixture::new();
    fixture.lead(1);
    fixture.wait_for_role(is_serving).await;
    assert!(fixture.subscribe().now_or_never().is_none(), "dropped before the event loop runs");
    let mut events = fixture.subscribe().await.unwrap();
    let subscribed = events.next().await.unwrap();
    let id = subscribed["subscribed"]["framework_id"]["value"].as_str().unwrap();
    assert!(id.ends_with("-0000"), "{id} is not the first framework");
}

#[tokio::test]
async fn batched_calls_get_their_replies_in_order() {
    let mut fixture = Fixture::new();
    fixture.lead(1);
    fixture.wait_for_role(is_serving).await;
    let call: Call = wire::decode(MediaType::Json, SUBSCRIBE).unwrap();
    let opened = fixture.handle.subscribe(call, None, None, MediaType::Json, Wording::Tepui).await.unwrap();
    let mut events = Records { receiver: opened.receiver, decoder: Decoder::new(1 << 20) };
    let id = events.next().await.unwrap()["subscribed"]["framework_id"].clone();
    let call = |kind: &str| {
        let text = serde_json::json!({"type": kind, "framework_id": id}).to_string();
        wire::decode::<Call>(MediaType::Json, text.as_bytes()).unwrap()
    };
    let calls = vec![call("REVIVE"), call("KILL"), call("SUPPRESS")];
    let replies = fixture.handle.call_batch(calls.clone(), Some(opened.stream_id), None, None).await.unwrap();
    let [Reply::Accepted, Reply::Rejected { kind: RejectionKind::Invalid, reason }, Reply::Accepted] =
        &replies[..]
    else {
        panic!("{replies:?}")
    };
    assert!(reason.contains("'kill'"), "{reason}");
    fixture.follow(None);
    fixture.wait_for_role(|role| !role.is_leader()).await;
    assert!(fixture.handle.call_batch(calls, None, None, None).await.is_err());
}

#[tokio::test]
async fn an_immediate_reelection_starts_a_new_session() {
    let mut fixture = Fixture::new();
    fixture.lead(1);
    fixture.wait_for_role(is_serving).await;
    let mut events = fixture.subscribe().await.unwrap();
    assert_eq!(events.next().await.unwrap()["type"], "SUBSCRIBED");
    fixture.lead(2);
    let second = |role: &Role| matches!(role, Role::Serving { lead } if lead.serial == 2);
    fixture.wait_for_role(second).await;
    assert_eq!(fixture.applied_state.latest().registry.epoch, 2);
    while events.next().await.is_some() {}
}

#[tokio::test]
async fn a_leader_whose_first_entry_fails_never_serves() {
    let mut fixture = Fixture::new();
    fixture.log.reject.store(true, Ordering::SeqCst);
    fixture.lead(1);
    fixture.wait_for_role(|role| *role == Role::Recovering).await;
    assert!(fixture.subscribe().await.is_err());
    assert_eq!(fixture.applied_state.latest().registry.epoch, 0);
}

#[tokio::test]
async fn a_draining_leader_reports_it_and_never_redirects_to_itself() {
    let mut fixture = Fixture::new();
    fixture.lead(1);
    fixture.wait_for_role(is_serving).await;
    fixture.handle.drain().await;
    fixture.wait_for_role(|role| *role == Role::Draining).await;
    fixture.follow(Some((1, "a:5050")));
    let role = fixture.wait_for_role(|role| !role.is_leader()).await;
    assert_eq!(role, Role::Following { leader: None });
}

#[tokio::test]
async fn an_undecodable_entry_takes_the_replica_out_of_service() {
    let fixture = Fixture::new();
    let mut machine = fixture.log.machine.lock().unwrap();
    let entry = |index| Entry { index, command: Bytes::from_static(&[0, 0, 0, 99, 1, 2]) };
    assert_eq!(machine.apply(vec![entry(7), entry(8)]).len(), 2);
    let reason = fixture.applied_state.fatal().borrow().clone().unwrap();
    assert!(reason.contains("log entry 7") && reason.contains("99"), "{reason}");
    assert_eq!(fixture.applied_state.latest().applied_index, 0);
    let frozen = machine.freeze();
    assert!(Registrar::write_snapshot(&frozen, &mut Vec::new()).is_err());
}

#[tokio::test]
async fn a_snapshot_restores_the_whole_registry() {
    let mut fixture = Fixture::new();
    fixture.lead(1);
    fixture.wait_for_role(is_serving).await;
    let mut bytes = Vec::new();
    let frozen = fixture.log.machine.lock().unwrap().freeze();
    Registrar::write_snapshot(&frozen, &mut bytes).unwrap();
    let applied_state = AppliedState::new(Vec::new());
    let mut other = Registrar::new(2, FEATURE_LEVEL, applied_state.clone(), Arc::default());
    other.install(&mut bytes.as_slice(), 5).unwrap();
    assert_eq!(applied_state.latest().registry, fixture.applied_state.latest().registry);
    assert_eq!(applied_state.latest().applied_index, 5);
    assert!(other.install(&mut &bytes[..bytes.len() - 1], 6).is_err());
}

#[tokio::test]
async fn a_state_with_a_higher_feature_level_is_rejected() {
    let mut fixture = Fixture::new();
    fixture.lead(1);
    fixture.wait_for_role(is_serving).await;
    let raise = Envelope {
        epoch: fixture.applied_state.latest().registry.epoch,
        operation: Some(Operation::RaiseLevel(RaiseLevel { level: FEATURE_LEVEL + 1 })),
        ..Envelope::default()
    };
    let entry = |index| Entry { index, command: encode_envelope(&raise) };
    let expected =
        format!("at feature level {}, this build supports only {FEATURE_LEVEL}", FEATURE_LEVEL + 1);
    let before = fixture.applied_state.latest().applied_index;
    let mut machine = fixture.log.machine.lock().unwrap();
    machine.apply(vec![entry(before + 1)]);
    let fatal = fixture.applied_state.fatal().borrow().clone().unwrap();
    assert!(fatal.contains(&expected), "{fatal}");
    assert_eq!(fixture.applied_state.latest().applied_index, before, "the entry is not published");
    let frozen = machine.freeze();
    assert!(Registrar::write_snapshot(&frozen, &mut Vec::new()).is_err(), "no snapshot is written");
    // The same check applies to a snapshot installed at startup.
    let mut registry = fixture.applied_state.latest().registry.clone();
    registry.apply(&raise);
    let mut bytes = Vec::new();
    registry.write_snapshot(&mut bytes).unwrap();
    let mut other = Registrar::new(2, FEATURE_LEVEL, AppliedState::new(Vec::new()), Arc::default());
    let error = other.install(&mut bytes.as_slice(), 9).unwrap_err().to_string();
    assert!(error.contains(&expected), "{error}");
    let mut newer = Registrar::new(2, FEATURE_LEVEL + 1, AppliedState::new(Vec::new()), Arc::default());
    newer.install(&mut bytes.as_slice(), 9).unwrap();
}
