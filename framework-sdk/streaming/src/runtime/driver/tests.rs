//! Tests of a complete driver against a scripted master, with in-process executors.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tepui_sdk::environment::DriverEnvironment;
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::response::state_cas::Result as CasResult;
use tepui_sdk::tepui::operator::{self as tepui, call, response};
use tepui_sdk::testing::ScriptedMaster;
use tepui_sdk::v1;
use tepui_sdk::v1::scheduler::call::Type;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{EXIT_DATA, EXIT_FINISHED, EXIT_REPLACED};
use crate::language::job::Job;
use crate::runtime::environment::DriverOptions;
use crate::runtime::executor::{ExecutorExit, MastersLocator, TestGeneration, serve_driver};
use crate::runtime::wire::auth;
use crate::runtime::wire::{FromExecutor, ToExecutor, read_frame, write_frame};
use crate::storage::Disk;
use crate::storage::job_key::JobKey;
use crate::tools::local::published_files;

const TOKEN: &str = "secret";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a driver until it exits.
async fn run(job: &Job, environment: &DriverEnvironment) -> u8 {
    let result = timeout(
        TIMEOUT,
        Box::pin(super::main::run(job, environment, DriverOptions::default(), Default::default())),
    )
    .await;
    result.expect("the driver is stuck").unwrap()
}

/// The job's register, as the masters' log would hold it.
#[derive(Default)]
struct MockRegister {
    generation: u64,
    version: u64,
    value: bytes::Bytes,
}

fn respond(log: &Mutex<MockRegister>, call: &tepui::Call, token: Option<&str>) -> tepui::Response {
    let mut log = log.lock().unwrap();
    // Writes to the job's other registers are discarded.
    let mut other = MockRegister { generation: log.generation, ..MockRegister::default() };
    let key =
        call.state_get.as_ref().map(call::StateGet::key).or(call.state_cas.as_ref().map(call::StateCas::key));
    let log = if key == Some(crate::storage::register::REGISTER_KEY) { &mut *log } else { &mut other };
    let kind = |kind: tepui::response::Type| Some(kind as i32);
    if let Some(call::StateGet { .. }) = &call.state_get {
        let (version, generation, value) = (Some(log.version), Some(log.generation), Some(log.value.clone()));
        let state_get = Some(response::StateGet { version, generation, value });
        return tepui::Response { r#type: kind(response::Type::StateGet), state_get, ..Default::default() };
    }
    assert_eq!(token, Some(TOKEN));
    if let Some(cas) = &call.state_cas {
        let result = if cas.generation() != log.generation {
            CasResult::Fenced
        } else if cas.expected_version() != log.version {
            CasResult::Conflict
        } else {
            log.version += 1;
            log.value = cas.value.clone().unwrap_or_default();
            CasResult::Ok
        };
        let state_cas = Some(response::StateCas {
            result: Some(result as i32),
            version: Some(log.version),
            generation: Some(log.generation),
        });
        return tepui::Response { r#type: kind(response::Type::StateCas), state_cas, ..Default::default() };
    }
    let renewal = call.renew_lease.as_ref().expect("nothing else is called");
    let renew_lease = Some(response::RenewLease {
        suspicion_ms: None,
        renew_ms: None,
        valid: Some(renewal.generation() == log.generation),
        generation: Some(log.generation),
        lease_ms: Some(900),
        ..Default::default()
    });
    tepui::Response { r#type: kind(response::Type::RenewLease), renew_lease, ..Default::default() }
}

async fn master(generation: u64) -> (ScriptedMaster, Arc<Mutex<MockRegister>>) {
    let master = ScriptedMaster::start().await.unwrap();
    let log = Arc::new(Mutex::new(MockRegister { generation, ..MockRegister::default() }));
    let shared = log.clone();
    master.on_tepui(move |call, token| Ok(respond(&shared, call, token)));
    (master, log)
}

fn environment(master: &ScriptedMaster, generation: u64) -> DriverEnvironment {
    DriverEnvironment {
        masters: vec![master.address().to_owned()],
        name: "whole".into(),
        generation,
        token: TOKEN.into(),
        framework_id: "tepui-driver-whole".into(),
    }
}

fn job(root: &Path, finite: bool) -> Job {
    std::fs::create_dir_all(root.join("in")).unwrap();
    let lines: String = (0..100).map(|n| format!("{n}\n")).collect();
    std::fs::write(root.join("in/a.csv"), format!("seq\n{lines}")).unwrap();
    let root = root.display();
    let text = format!(
        "name = 'whole'\nslots = 2\n[source]\nkind = 'files'\npath = '{root}/in'\nfinite = {finite}\n\
         columns = [{{ name = 'seq', type = 'int' }}]\n\
         [[operators]]\nfilter = 'seq >= 10'\n[sink]\nkind = 'files'\npath = '{root}/out'\nformat = 'jsonl'\n\
         [checkpoint]\npath = '{root}/state'\n[batch]\ninterval_ms = 20\nmax_records = 15\n"
    );
    Job::from_toml_str(&text).unwrap()
}

fn offer(agent: &str) -> v1::Offer {
    v1::Offer {
        id: Some(v1::OfferId { value: Some(format!("offer-{agent}")) }),
        framework_id: Some(v1::FrameworkId { value: Some("tepui-driver-whole".into()) }),
        agent_id: Some(v1::AgentId { value: Some(agent.into()) }),
        hostname: Some(agent.into()),
        resources: super::scalars(4.0, 4096),
        ..v1::Offer::default()
    }
}

fn running(task: &v1::TaskInfo) -> v1::TaskStatus {
    v1::TaskStatus {
        task_id: task.task_id.clone(),
        agent_id: task.agent_id.clone(),
        state: Some(v1::TaskState::TaskRunning as i32),
        ..v1::TaskStatus::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_driver_launches_executors_and_shuts_them_down() {
    let dir = tempfile::tempdir().unwrap();
    let job = job(dir.path(), true).with_executor_count(2).unwrap();
    let (mut master, log) = master(1).await;
    let environment = environment(&master, 1);
    let mut executors = JoinSet::new();
    let script = async {
        let subscribe = master.next_call_of(Type::Subscribe).await.unwrap();
        assert_eq!(subscribe.driver_token.as_deref(), Some(TOKEN));
        let info = subscribe.call.subscribe.unwrap().framework_info.unwrap();
        assert_eq!((info.id.unwrap().value(), info.checkpoint), ("tepui-driver-whole", Some(true)));
        assert!(info.failover_timeout >= Some(3600.0));
        let mut tasks = Vec::new();
        while tasks.len() < 2 {
            let call = master.next_call().await.unwrap();
            match call.kind() {
                Type::Revive => master.offer(vec![offer("a1"), offer("a2")]),
                Type::Accept => {
                    let accept = call.call.accept.unwrap();
                    let launched = accept.operations[0].launch.clone().unwrap().task_infos;
                    assert_eq!(launched.len(), 1, "one on each agent");
                    for task in launched {
                        master.update(running(&task));
                        let name = task.task_id.as_ref().unwrap().value().to_owned();
                        let sandbox = dir.path().join(&name);
                        std::fs::create_dir_all(&sandbox).unwrap();
                        let client = Client::new(environment.masters.clone()).unwrap();
                        let (job, locate) = (job.clone(), MastersLocator::new(client, "whole"));
                        executors.spawn(async move {
                            let mut highest = TestGeneration::load(&sandbox).unwrap();
                            serve_driver(&job, &name, &locate, &mut highest, Disk::VOLATILE, TIMEOUT).await
                        });
                        tasks.push(task);
                    }
                }
                _ => {}
            }
        }
        let names: Vec<&str> = tasks.iter().map(|t| t.task_id.as_ref().unwrap().value()).collect();
        assert_eq!(names, ["whole-x1-1", "whole-x1-2"]);
        let command = tasks[0].command.as_ref().unwrap();
        assert_eq!(command.value(), "exec \"$TEPUI_BIN\" stream-executor");
    };
    let (code, ()) = tokio::join!(run(&job, &environment), script);
    assert_eq!(code, EXIT_FINISHED);
    while let Some(result) = timeout(TIMEOUT, executors.join_next()).await.expect("executors exit") {
        assert_eq!(result.unwrap(), ExecutorExit::Dismissed);
    }
    let mut seen: Vec<String> = Vec::new();
    for file in published_files(&job.sink.path).unwrap() {
        seen.extend(std::fs::read_to_string(file).unwrap().lines().map(str::to_owned));
    }
    let expected: Vec<String> = (10..100).map(|n| format!("{{\"seq\":{n}}}")).collect();
    assert_eq!(seen, expected, "each record once, in order of batch and slot");
    let register: serde_json::Value = serde_json::from_slice(&log.lock().unwrap().value).unwrap();
    assert_eq!(
        (register["finished"].as_bool(), register["totals"]["records"].as_u64()),
        (Some(true), Some(100))
    );
    assert_eq!(register["totals"]["filtered"], 10);

    // When relaunched, a finished job only verifies its output.
    log.lock().unwrap().generation = 2;
    let again = DriverEnvironment { generation: 2, ..environment };
    assert_eq!(run(&job, &again).await, EXIT_FINISHED);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_driver_revives_offers_after_resubscribing() {
    let dir = tempfile::tempdir().unwrap();
    let job = job(dir.path(), false);
    let (mut master, _log) = master(1).await;
    let environment = environment(&master, 1);
    let script = async {
        for _ in 0..2 {
            master.next_call_of(Type::Subscribe).await.unwrap();
            master.next_call_of(Type::Revive).await.expect("executors are missing");
            master.end_streams();
        }
    };
    tokio::select! {
        code = run(&job, &environment) => panic!("the driver exited with {code}"),
        () = script => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_driver_exits() {
    let dir = tempfile::tempdir().unwrap();
    let job = job(dir.path(), false);
    let (mut master, log) = master(1).await;
    let environment = environment(&master, 1);
    let replace = async {
        assert!(master.next_call_of(Type::Subscribe).await.is_some());
        log.lock().unwrap().generation = 2;
    };
    let (code, ()) = tokio::join!(run(&job, &environment), replace);
    assert_eq!(code, EXIT_REPLACED);
    assert_eq!(run(&job, &environment).await, EXIT_REPLACED, "a rerun is fenced too");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_whose_directories_no_executor_sees_stops_and_names_them() {
    let dir = tempfile::tempdir().unwrap();
    let job = job(dir.path(), true);
    let (mut master, log) = master(1).await;
    let environment = environment(&master, 1);
    let script = async {
        while let Some(call) = master.next_call().await {
            match call.kind() {
                Type::Revive => master.offer(vec![offer("a1"), offer("a2")]),
                Type::Accept => {
                    for task in &call.call.accept.unwrap().operations[0].launch.clone().unwrap().task_infos {
                        // The status of an executor that did not find the checkpoint directory.
                        let message = Some("command exited with status 66".to_owned());
                        let state = Some(v1::TaskState::TaskFailed as i32);
                        master.update(v1::TaskStatus { state, message, ..running(task) });
                    }
                }
                _ => {}
            }
        }
        // The driver has disconnected but not exited yet.
        std::future::pending::<()>().await;
    };
    let code = tokio::select! {
        code = run(&job, &environment) => code,
        () = script => unreachable!("it runs until it is dropped"),
    };
    assert_eq!(code, EXIT_DATA);
    let register: serde_json::Value = serde_json::from_slice(&log.lock().unwrap().value).unwrap();
    let last_error = register["trouble"].as_str().unwrap();
    for part in ["`checkpoint.path`", job.checkpoint.path.to_str().unwrap(), "agent a1", "agent a2"] {
        assert!(last_error.contains(part), "{part}: {last_error}");
    }
}

/// Connects as executor `name`, receives a slot, and disconnects.
async fn take_a_slot(job: &Job, name: &str, log: &Mutex<MockRegister>) {
    let register: serde_json::Value = serde_json::from_slice(&log.lock().unwrap().value).unwrap();
    let mut stream = TcpStream::connect(register["driver"]["address"].as_str().unwrap()).await.unwrap();
    let hello = FromExecutor::Hello {
        job: job.name.clone(),
        job_hash: job.text_hash(),
        work_hash: None,
        reads_formats: true,
        max_rules: 4,
        release: Some(tepui_proto::release::Release::current()),
        executor: name.to_owned(),
        capacity: 1,
        highest_generation: 0,
        nonce: "mine".into(),
    };
    write_frame(&mut stream, &hello).await.unwrap();
    let Ok(ToExecutor::Welcome { nonce, .. }) = read_frame(&mut stream).await else { panic!("no welcome") };
    let key = JobKey::load(&job.checkpoint.location()).unwrap();
    let mac = key.mac(&auth::executor_mac_input(&job.name, name, &nonce, "mine"));
    write_frame(&mut stream, &FromExecutor::Proof { mac }).await.unwrap();
    while !matches!(read_frame(&mut stream).await.unwrap(), ToExecutor::Run { .. }) {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slot_that_kills_every_executor_stops_the_job_and_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let job = job(dir.path(), true).with_executor_count(2).unwrap();
    let (mut master, log) = master(1).await;
    let environment = environment(&master, 1);
    let script = async {
        while let Some(call) = master.next_call().await {
            match call.kind() {
                Type::Revive => master.offer(vec![offer("a1"), offer("a2")]),
                Type::Accept => {
                    for task in &call.call.accept.unwrap().operations[0].launch.clone().unwrap().task_infos {
                        master.update(running(task));
                        take_a_slot(&job, task.task_id.as_ref().unwrap().value(), &log).await;
                        let message = Some("command terminated with signal SIGKILL".to_owned());
                        let state = Some(v1::TaskState::TaskFailed as i32);
                        master.update(v1::TaskStatus { state, message, ..running(task) });
                    }
                }
                _ => {}
            }
        }
        // The driver has disconnected but not exited yet.
        std::future::pending::<()>().await;
    };
    let code = tokio::select! {
        code = run(&job, &environment) => code,
        () = script => unreachable!("it runs until it is dropped"),
    };
    assert_eq!(code, EXIT_DATA);
    let register: serde_json::Value = serde_json::from_slice(&log.lock().unwrap().value).unwrap();
    let last_error = register["trouble"].as_str().unwrap();
    for part in ["batch 1,", "(a.csv from ", "SIGKILL", "`executors.mem`"] {
        assert!(last_error.contains(part), "{part}: {last_error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_permanent_sink_error_exits_with_the_data_error_code() {
    let dir = tempfile::tempdir().unwrap();
    let text = job(dir.path(), false).as_toml().to_owned();
    let (head, tail) = text.split_once("[sink]").unwrap();
    let (_, tail) = tail.split_once("[checkpoint]").unwrap();
    let sink = "[sink]\nkind = 'postgres'\n\
         url = 'postgres://u@127.0.0.1/d'\ntable = 't'\npassword_file = '/nowhere'\n";
    let job = Job::from_toml_str(&format!("{head}{sink}[checkpoint]{tail}")).unwrap();
    let (master, _log) = master(1).await;
    assert_eq!(run(&job, &environment(&master, 1)).await, EXIT_DATA);
}
