//! Selection of the job driver that a command goes to. A principal has one driver for each role, besides those that
//! were handed over to it.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context, bail};
use futures::future::LocalBoxFuture;
use tepui_http::auth::{UserInfo, WHOAMI_PATH};
use tepui_jobs::driver::{JobClient, JobClientError};
use tepui_jobs::job_file::JobFile;
use tepui_jobs_core::{Command, JobStatus, JobSummary, Rejection, Response};
use tepui_proto::job_driver;
use tepui_proto::resources::{Millis, Resources};

use super::directory::JobDirectory;
use super::stream::select::is_stream;
use crate::args::ClientArgs;
use crate::commands::work::spark;
use crate::output::print_status;
use crate::refusal::Refusal;
use crate::{api, fit};

pub(crate) const UNEXPECTED_RESPONSE: &str = "the job driver sent an unexpected response";

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DriverArgs {
    /// Role of the job [default: for a job file, its `role`, a submitter's first role, or *; else any role].
    #[arg(long)]
    pub(super) role: Option<String>,
    /// Principal that owns the job, for administrators [default: you].
    #[arg(long, value_name = "PRINCIPAL")]
    pub(super) owner: Option<String>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
    /// Lookups that several requests share. Without it, each one is made again.
    #[arg(skip)]
    directory: Option<Arc<JobDirectory>>,
}

/// A job's name and its driver.
pub(crate) struct JobHandle {
    pub(crate) driver: JobClient,
    pub(crate) name: String,
}

impl DriverArgs {
    /// Returns the flags of a resource route.
    pub(crate) fn new(
        client: ClientArgs,
        role: Option<&str>,
        owner: Option<&str>,
        directory: Arc<JobDirectory>,
    ) -> Self {
        Self {
            role: role.map(str::to_owned),
            owner: owner.map(str::to_owned),
            client,
            directory: Some(directory),
        }
    }

    pub(super) fn directory(&self) -> Arc<JobDirectory> {
        self.directory.clone().unwrap_or_default()
    }

    /// Returns the existing drivers that the flags select.
    pub(crate) async fn list_drivers(&self) -> anyhow::Result<Vec<JobClient>> {
        let drivers = self.directory().list_drivers(self.client.client()?, self.owner.as_deref()).await?;
        if drivers.is_empty()
            && let Some(owner) = self.owner.as_deref()
        {
            let user: UserInfo = api::get(&self.client, WHOAMI_PATH).await?;
            if owner != user.principal.unwrap_or_default() {
                let hint = self.describe_owners().await?;
                let message =
                    format!("{owner:?} has no jobs, or you may not view them; see `tepui auth whoami`{hint}");
                bail!(Refusal::not_found(message).with_key("owner"));
            }
        }

        Ok(self.select_drivers(drivers))
    }

    /// Like [`Self::list_drivers`], but accepts an owner without jobs, and masters of 0.1.0, which run none.
    pub(super) async fn list_drivers_if_any(&self) -> anyhow::Result<Vec<JobClient>> {
        let found = self.directory().list_drivers(self.client.client()?, self.owner.as_deref()).await;
        let drivers = match found.map_err(anyhow::Error::from) {
            Err(error) if api::rejection_status(&error) == Some(404) => Vec::new(),
            found => found?,
        };

        Ok(self.select_drivers(drivers))
    }

    fn select_drivers(&self, drivers: Vec<JobClient>) -> Vec<JobClient> {
        let selected = drivers.into_iter().filter(|driver| self.selects_role(driver.role()));
        selected.map(|driver| driver.with_reporter(print_status)).collect()
    }

    pub(super) fn selects_role(&self, role: &str) -> bool {
        self.role.as_ref().is_none_or(|selected| selected == role)
    }

    /// Returns a line that names the owners of the visible job drivers and streams, if there are any.
    pub(super) async fn describe_owners(&self) -> anyhow::Result<String> {
        let specs =
            self.client.client()?.get_drivers(None).await?.into_iter().filter_map(|driver| driver.spec);
        let specs = specs.filter(|spec| job_driver::is_reserved(spec.name()) || is_stream(spec));
        let owners: BTreeSet<_> = specs.map(|spec| format!("{:?}", spec.principal())).collect();
        let owners = Vec::from_iter(owners).join(", ");
        Ok(if owners.is_empty() { owners } else { format!("\nvalues for --owner: {owners}") })
    }

    /// Selects the driver for a job file.
    pub(super) async fn select_for_file(&self, file: &JobFile) -> anyhow::Result<JobHandle> {
        let role = self.role.as_deref().or(file.role.as_deref());
        let own =
            self.directory().find_own_driver(self.client.client()?, role, self.owner.as_deref()).await?;
        let own = own.with_reporter(print_status);
        let driver = Box::pin(self.find_holder(&own, file)).await?.unwrap_or(own);
        Ok(JobHandle { driver, name: file.spec.name.clone() })
    }

    /// Completes a Spark job for its driver's role, and warns if a job fits no agent.
    pub(super) async fn prepare(&self, job: &JobHandle, file: &mut JobFile) -> anyhow::Result<()> {
        let role = job.driver.role();
        if let Some(application) = file.spark.take() {
            let installing = spark::install_application(&mut file.spec, &application, role, &self.client);
            Box::pin(installing).await.with_context(|| file.add_line("spark: prepare the application"))?;
        }

        let task = &file.spec.task;
        let amounts =
            task.resources.iter().filter_map(|(name, amount)| Some((&**name, Millis::from_f64(*amount)?)));
        let wanted = Resources::from_scalars(amounts);
        let client = self.client.client()?;
        if let Ok(Ok(agents)) =
            tokio::time::timeout(fit::LOOKUP_TIMEOUT, self.directory().list_agents(&client)).await
        {
            fit::warn_if_none_fits(&agents, "the job", &wanted, role, &task.constraints);
        }
        Ok(())
    }

    /// Returns the driver that has a file's job, or else one of its dependencies, if the owner has several in the role.
    ///
    /// If no role is given, drivers that were handed over in other roles count too: the file took its role from their
    /// former owner. The owner's own jobs in other roles do not, since one file may serve several roles.
    async fn find_holder(&self, own: &JobClient, file: &JobFile) -> anyhow::Result<Option<JobClient>> {
        let has_role = self.role.is_some() || file.role.is_some();
        let mut drivers = self.list_drivers_if_any().await?;
        drivers.retain(|driver| driver.role() == own.role() || (!has_role && driver.is_handed_over()));
        if drivers.iter().all(|driver| driver.driver_name() == own.driver_name()) {
            return Ok(None);
        }

        for name in std::iter::once(&file.spec.name).chain(&file.spec.after) {
            let mut elsewhere = Vec::new();
            for driver in &drivers {
                let job = JobHandle { driver: driver.clone(), name: name.clone() };
                if job.find_status(None).await?.is_none() {
                    continue;
                }
                if driver.role() == own.role() {
                    return Ok(Some(job.driver));
                }
                elsewhere.push(job.driver);
            }

            ensure_one_role(name, &elsewhere.iter().map(JobClient::role).collect::<Vec<_>>())?;
            if let Some(driver) = elsewhere.pop() {
                let role = driver.role();
                print_status(&format!(
                    "using role {role}, in which job {name} was handed over; --role selects another"
                ));
                return Ok(Some(driver));
            }
        }
        Ok(None)
    }

    /// Finds the driver of an existing job. The drivers are asked only if there are several.
    pub(crate) async fn find_job(&self, name: &str) -> anyhow::Result<JobHandle> {
        let drivers = self.list_drivers().await?;
        let is_only = drivers.len() == 1;
        let mut found = Vec::new();
        for driver in drivers {
            let job = JobHandle { driver, name: name.to_owned() };
            if is_only || job.find_status(None).await?.is_some() {
                found.push(job);
            }
        }

        ensure_one_role(name, &found.iter().map(|job| job.driver.role()).collect::<Vec<_>>())?;
        found.pop().with_context(|| describe_missing(name))
    }
}

impl JobHandle {
    /// Returns `None` if the job does not exist.
    pub(super) fn send<'a>(
        &'a self,
        command: &'a Command,
    ) -> LocalBoxFuture<'a, anyhow::Result<Option<Response>>> {
        Box::pin(async move {
            match Box::pin(self.driver.send(command)).await {
                Err(JobClientError::Rejected(Rejection::NotFound(_)))
                    if matches!(command, Command::Status { .. } | Command::Watch { .. }) =>
                {
                    Ok(None)
                }
                result => Ok(result?),
            }
        })
    }

    pub(crate) async fn find_status(&self, index: Option<u32>) -> anyhow::Result<Option<Box<JobStatus>>> {
        self.read_status(&Command::Status { name: self.name.clone(), index }).await
    }

    /// Returns the next status for a client that waits. The job then does not expire before that has its result.
    pub(crate) async fn poll_again(&self, last: &JobStatus) -> anyhow::Result<Option<Box<JobStatus>>> {
        self.read_status(&Command::poll_again(last)).await
    }

    async fn read_status(&self, command: &Command) -> anyhow::Result<Option<Box<JobStatus>>> {
        match self.send(command).await? {
            Some(Response::Status(status)) => Ok(Some(status)),
            Some(_) => bail!(UNEXPECTED_RESPONSE),
            None => Ok(None),
        }
    }

    pub(super) async fn get_status(&self, index: Option<u32>) -> anyhow::Result<Box<JobStatus>> {
        self.find_status(index).await?.with_context(|| describe_missing(&self.name))
    }
}

/// Returns a page of the jobs whose names sort after `after`. An empty page ends the list.
pub(crate) async fn list_page(driver: &JobClient, after: Option<String>) -> anyhow::Result<Vec<JobSummary>> {
    match Box::pin(driver.send(&Command::List { after })).await? {
        Some(Response::Jobs(page)) => Ok(page),
        Some(_) => bail!(UNEXPECTED_RESPONSE),
        None => Ok(Vec::new()),
    }
}

pub(super) fn ensure_one_role(name: &str, roles: &[&str]) -> anyhow::Result<()> {
    if roles.len() > 1 {
        let message = format!("job {name} exists in the roles {}; choose one with --role", roles.join(", "));
        bail!(Refusal::conflict(message).with_key("role"));
    }
    Ok(())
}

pub(crate) fn describe_missing(name: &str) -> Refusal {
    Refusal::not_found(format!("job '{name}' does not exist; `tepui job status` lists the jobs"))
}
