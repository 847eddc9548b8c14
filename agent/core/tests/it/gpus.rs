//! Tests of the assignment of GPUs to tasks.

use tepui_agent_core::{Agent, GPU_VARIABLE, Input, RecoveredProcess};
use tepui_proto::v1;

use crate::rig::{Rig, config, key};

/// Launches a task and returns its device list, or `None` if it was rejected.
fn launch(rig: &mut Rig, sequence: u64, gpus: f64, own: Option<&str>) -> Option<String> {
    rig.launched.clear();
    rig.run_with(&sequence.to_string(), sequence, |run| {
        let task = run.task.as_mut().unwrap();
        let scalar = Some(v1::value::Scalar { value: Some(gpus) });
        task.resources.push(v1::Resource { name: Some("gpus".into()), scalar, ..Default::default() });
        let variable = own.map(|own| v1::environment::Variable {
            name: Some(GPU_VARIABLE.into()),
            value: Some(own.into()),
            ..Default::default()
        });
        task.command.as_mut().unwrap().environment.get_or_insert_default().variables.extend(variable);
    });
    let launch = rig.launched.pop()?;
    rig.input(Input::Launched { task: launch.task, pid: 7 });
    Some(launch.info.command?.environment?.variables.iter().map(|variable| variable.value()).collect())
}

#[test]
fn tasks_keep_distinct_gpus_across_a_restart() {
    let mut rig = Rig::registered();
    assert_eq!(launch(&mut rig, 1, 2.0, None).unwrap(), "0,1");
    assert_eq!(launch(&mut rig, 2, 1.0, None).unwrap(), "2");
    rig.restart(["1", "2"].map(|task| (key(task), RecoveredProcess::Running { pid: 7, ran_ms: 0 })).to_vec());
    rig.register();
    assert_eq!(launch(&mut rig, 3, 2.0, None), None);
    rig.exit("1", 0);
    assert_eq!(launch(&mut rig, 4, 3.0, None).unwrap(), "0,1,3");
    assert_eq!(launch(&mut rig, 5, 0.0, None).unwrap(), "");
}

#[test]
fn a_task_that_chooses_its_gpus_holds_no_more_than_its_allocation() {
    let mut rig = Rig::registered();
    assert_eq!(launch(&mut rig, 1, 1.0, Some("1,2")).unwrap(), "1,2");
    assert_eq!(launch(&mut rig, 2, 3.0, None).unwrap(), "0,2,3");
}

#[test]
fn a_task_without_gpus_sees_none_of_those_that_the_agent_offers() {
    for (offered, expected) in [(0.0, None), (4.0, Some(""))] {
        let mut config = config(1);
        let scalar = Some(v1::value::Scalar { value: Some(offered) });
        config.agent_info.resources.push(v1::Resource {
            name: Some("gpus".into()),
            scalar,
            ..Default::default()
        });
        let mut rig = Rig::new();
        rig.agent = Agent::new(config, Default::default());
        rig.register();

        rig.run_with("1", 1, |_| {});
        let environment = rig.launched.pop().unwrap().info.command.unwrap().environment.unwrap_or_default();
        let devices = environment.variables.iter().find(|variable| variable.name() == GPU_VARIABLE);
        assert_eq!(devices.map(|variable| variable.value()), expected);
    }
}
