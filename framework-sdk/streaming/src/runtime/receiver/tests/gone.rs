//! Tests of the retirement of agents that are marked gone.

use tepui_sdk::v1::{TaskState, TaskStatus};

use super::*;
use crate::runtime::receiver::{
    describe_gone_agents, is_agent_probe, list_agent_probes, load_disks, on_agent_probe,
};

/// Loads the roster as a new driver does. It starts with one unreachable disk, on agent `a1`.
async fn claim(fixture: &Fixture) -> (Job, u64) {
    let job = fixture.load_job();
    let generation = fixture.register.next_generation();
    let store = fixture.register.writer(generation);
    let dir = Some(fixture.wal_dir("a1"));
    let saved = [WalEndpoint { id: "disk".into(), agent: "a1".into(), dir, ..WalEndpoint::default() }];

    load_disks(&job, &store, generation, &saved, Disk::VOLATILE).await.unwrap();
    (job, generation)
}

fn respond_to_probe(job: &Job, state: TaskState) {
    let (task_id, agent_id) = list_agent_probes(job).pop().unwrap();
    let status =
        TaskStatus { task_id: Some(task_id), agent_id, state: Some(state as i32), ..TaskStatus::default() };
    assert!(is_agent_probe(&status));
    on_agent_probe(job, &status);
}

#[tokio::test]
async fn only_an_agent_marked_gone_is_retired_and_the_note_outlives_the_driver() {
    for has_endpoint_files in [true, false] {
        let mut fixture = Fixture::new("kind = 'http'");
        fixture.has_endpoint_files = has_endpoint_files;
        let (job, generation) = claim(&fixture).await;
        let store = fixture.register.writer(generation);

        let retire = async {
            wait_until("the disk", async || fixture.endpoints().await.len() == 1).await;
            for state in [TaskState::TaskUnreachable, TaskState::TaskUnknown, TaskState::TaskGone] {
                respond_to_probe(&job, state);
                assert_eq!(describe_gone_agents(&job), None);
            }
            respond_to_probe(&job, TaskState::TaskGoneByOperator);
            wait_until("its retirement", async || fixture.endpoints().await.is_empty()).await;
        };
        tokio::select! {
            result = run_local_registrar(&job, &store) => panic!("{result:?}"),
            () = retire => {}
        }

        let (job, _) = claim(&fixture).await;
        assert!(list_agent_probes(&job).is_empty());
        assert!(describe_gone_agents(&job).unwrap().contains("lost: a1;"));

        fixture.edit("source.retired_agents", vec!["a1"]);
        let (job, _) = claim(&fixture).await;
        assert_eq!(describe_gone_agents(&job), None);
    }
}

#[tokio::test]
async fn a_disk_of_a_backup_that_a_wiped_host_has_replaced_is_given_up_with_its_agent() {
    let fixture = Fixture::new("kind = 'http'");
    let (job, _) = claim(&fixture).await;
    let client = WalClient::of(&job);
    client.roster().send_modify(|roster| {
        let lacks = vec!["disk".to_owned()];
        roster.restored.insert("disk".to_owned());
        roster.set_disks(vec![WalEndpoint {
            id: "new".into(),
            agent: "a2".into(),
            lacks,
            ..WalEndpoint::default()
        }]);
    });

    for (state, missing) in [(TaskState::TaskUnreachable, 1), (TaskState::TaskGoneByOperator, 0)] {
        respond_to_probe(&job, state);
        assert_eq!(client.roster().borrow().absent.len(), missing);
    }
    assert!(describe_gone_agents(&job).unwrap().contains("lost: a1;"));
}
