//! The `[spark]` table of a job file: turns it into the task that `tepui spark submit` would launch as a driver.

use anyhow::{Context, anyhow, ensure};
use clap::Parser;
use futures::future::LocalBoxFuture;
use tepui_jobs::job_file::SparkApplication;
use tepui_jobs_core::spec::{FetchUri, JobKind, JobSpec, MAX_SPEC_BYTES, TaskTemplate};
use tepui_proto::child_driver;
use tepui_sdk::tepui::operator::DriverSpec;
use tepui_workloads::jobs::SparkInstaller;
use tepui_workloads::{WorkloadError, applications};

use super::submit::{self, SubmitArgs};
use crate::args::ClientArgs;
use crate::output::print_status;

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    args: SubmitArgs,
}

impl SparkInstaller for ClientArgs {
    fn install<'a>(
        &'a self,
        job: &'a mut JobSpec,
        application: &'a SparkApplication,
        role: &'a str,
    ) -> LocalBoxFuture<'a, Result<(), WorkloadError>> {
        Box::pin(async move { Ok(Box::pin(install_application(job, application, role, self)).await?) })
    }
}

/// Uploads an application with the plugin, and makes it the command of a job in `role`.
async fn install_application(
    job: &mut JobSpec,
    application: &SparkApplication,
    role: &str,
    client: &ClientArgs,
) -> anyhow::Result<()> {
    let mut args = parse_arguments(job, application, role)?;
    args.driver.client = client.clone();

    let driver = Box::pin(submit::prepare(&mut args)).await?;
    // The preparation has waited until a new cluster knows its level.
    Box::pin(check_feature_level(client)).await?;
    if job.kind == JobKind::Batch && driver.supervise.is_some_and(|supervise| supervise.max_restarts() > 0) {
        print_status("warning: spark.yarn.maxAppAttempts has no effect on a job; set its `retries`");
    }

    copy_driver(driver, &application.resources, &mut job.task)?;
    job.validate().map_err(|error| {
        if job.encode().len() > MAX_SPEC_BYTES {
            anyhow!(
                "the job is larger than {MAX_SPEC_BYTES} bytes; combine its files into fewer jars or archives"
            )
        } else {
            error.into()
        }
    })
}

async fn check_feature_level(client: &ClientArgs) -> anyhow::Result<()> {
    let level = applications::fetch_feature_level(&client.client()?).await?;
    ensure!(
        level >= child_driver::FEATURE_LEVEL,
        "the cluster has feature level {level}, but a Spark job needs {}; upgrade and start all masters",
        child_driver::FEATURE_LEVEL
    );
    Ok(())
}

/// Passes the job's own keys as flags, so that they reach the executors as those of `tepui spark submit` do.
fn parse_arguments(job: &JobSpec, application: &SparkApplication, role: &str) -> anyhow::Result<SubmitArgs> {
    let task = &job.task;
    let mut arguments = vec!["submit".to_owned(), format!("--name={}", job.name), format!("--role={role}")];
    arguments.extend(task.user.iter().map(|user| format!("--user={user}")));
    arguments.extend(task.env.iter().map(|(name, value)| format!("--env={name}={value}")));
    arguments.extend(task.secrets.iter().map(|binding| format!("--secret={binding}")));
    arguments.extend(task.image.iter().map(|image| format!("--image={image}")));
    arguments.extend(task.image_secret.iter().map(|name| format!("--registry-secret={name}")));
    if task.force_pull {
        arguments.push("--pull=always".to_owned());
    }

    // The application then ends when its main method returns, even if threads are left.
    if job.kind == JobKind::Batch {
        arguments.push("--wait".to_owned());
    }

    arguments.extend_from_slice(&application.flags);
    arguments.push("--".to_owned());
    arguments.extend_from_slice(&application.application);

    let parsed = CommandLine::try_parse_from(arguments)
        .map_err(|error| anyhow!("{}", error.to_string().lines().next().unwrap_or_default()))?;
    Ok(parsed.args)
}

/// `kept_resources` names the resources that the job file sets.
fn copy_driver(driver: DriverSpec, kept_resources: &[String], task: &mut TaskTemplate) -> anyhow::Result<()> {
    let command = driver.command.context("the driver has no command")?;
    let docker = driver.container.and_then(|container| container.docker);

    // The arguments of a Docker container have no argv[0].
    let arguments = command.arguments.into_iter().skip(usize::from(docker.is_none()));
    task.args = command.value.into_iter().chain(arguments).collect();
    if let Some(docker) = docker {
        task.force_pull = docker.force_pull_image();
        task.image = docker.image;
    }

    // Tepui's own labels are about supervision.
    for label in driver.labels.iter().filter(|label| !label.key().starts_with("tepui.")) {
        task.labels.entry(label.key().to_owned()).or_insert_with(|| label.value().to_owned());
    }

    // The executors get the driver's user, which need not be the default of the job driver.
    task.user = command.user;

    // The job's own secrets are bound at each launch.
    let variables = command.environment.unwrap_or_default().variables.into_iter();
    task.env = variables.filter_map(|variable| variable.name.zip(variable.value)).collect();

    task.fetch.extend(command.uris.into_iter().map(|uri| FetchUri {
        uri: uri.value().to_owned(),
        extract: uri.extract(),
        executable: uri.executable(),
        cache: uri.cache(),
        output_file: uri.output_file,
    }));

    for resource in
        driver.resources.iter().filter(|resource| !kept_resources.iter().any(|name| name == resource.name()))
    {
        let amount = resource.scalar.as_ref().map_or(0.0, |scalar| scalar.value());
        task.resources.insert(resource.name().to_owned(), amount);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tepui_jobs::job_file::JobFile;
    use tepui_proto::resources::Resources;
    use tepui_sdk::v1;

    use super::*;

    const FILE: &str = "name = 'etl'
        kind = 'batch'
        image = 'spark:4'
        force_pull = true
        image_secret = 'hub'
        user = 'spark'
        secrets = ['db,env=DB']
        env = { DAY = 'a=b' }
        resources = { cpus = 0.5 }
        [spark]
        application = 'local:/etl.jar'
        arguments = ['--name', 'other']
        class = 'Etl'
        executors = 2
        executor_cores = 1
        executor_memory = '1g'
        total_executor_cores = 4
        driver_cores = 1
        driver_memory = '1g'
        driver_java_options = '-Da=b'
        engine_uri = 'https://example.com/spark.tgz'
        packages = 'a:b:1'
        exclude_packages = 'a:c'
        repositories = 'https://example.com'
        jars = 'a.jar'
        py_files = 'a.py'
        files = 'a'
        archives = 'a.zip'
        properties_file = 'a.conf'
        conf = { spark.a = 1 }";

    #[test]
    fn every_key_is_a_flag_of_spark_submit_and_arguments_stay_the_applications() {
        let file = JobFile::parse(FILE).unwrap();
        let driver = parse_arguments(&file.spec, &file.spark.unwrap(), "batch").unwrap().driver;
        assert_eq!((driver.name.as_deref(), driver.role.as_deref()), (Some("etl"), Some("batch")));
        assert_eq!((driver.image.name.as_deref(), driver.env), (Some("spark:4"), vec!["DAY=a=b".to_owned()]));
    }

    #[test]
    fn the_task_gets_the_drivers_command_and_the_resources_that_the_file_leaves_open() {
        let command = v1::CommandInfo {
            value: Some("bash".to_owned()),
            arguments: vec!["bash".to_owned(), "start.sh".to_owned()],
            ..Default::default()
        };
        let driver = DriverSpec {
            command: Some(command),
            resources: Resources::parse("cpus:1;mem:1408").unwrap().to_proto(),
            ..Default::default()
        };

        let mut file = JobFile::parse(FILE).unwrap();
        copy_driver(driver, &file.spark.unwrap().resources, &mut file.spec.task).unwrap();
        assert_eq!(file.spec.task.args, ["bash", "start.sh"]);
        assert_eq!(Vec::from_iter(file.spec.task.resources.into_values()), [0.5, 1408.0]);
    }
}
