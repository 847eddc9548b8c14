//! The plan of a job that depends on changes which have not been made yet. A copy of the scheduler makes them.

use tepui_jobs_core::spec::JobSpec;
use tepui_jobs_core::{Command, Config, Response};
use tepui_sdk::state_store::RegisterReader;

use super::{JobClient, JobClientError};
use crate::driver::queued::OfflineScheduler;

/// A running driver may write between two pages of its registers, which then do not fit together.
const MAX_READS: usize = 3;

impl JobClient {
    /// Returns the response that `Plan` would get once the `earlier` jobs have been submitted. Changes nothing.
    pub async fn plan_after(&self, earlier: &[&JobSpec], spec: &JobSpec) -> Result<Response, JobClientError> {
        let mut scheduler = self.copy_scheduler().await?;
        for &other in earlier {
            scheduler.execute("", Command::Run { spec: Box::new(other.clone()) })?;
        }
        Ok(scheduler.execute("", Command::Plan { spec: Box::new(spec.clone()) })?)
    }

    async fn copy_scheduler(&self) -> Result<OfflineScheduler, JobClientError> {
        let reader = RegisterReader::new(self.client.clone(), &self.name);
        let exists = self.find_driver(&self.name).await?.is_some();
        let to_error = |reason| JobClientError::NotCopied { driver: self.name.clone(), reason };

        let mut reason = String::new();
        for _ in 0..MAX_READS {
            let entries = if exists { reader.list("").await } else { Ok(Vec::new()) };
            let entries = entries.map_err(|error| to_error(error.to_string()))?;

            let config = Config { role: self.role.clone(), principal: self.owner.clone() };
            match OfflineScheduler::recover(config, entries) {
                Ok(scheduler) => return Ok(scheduler),
                Err(error) => reason = error.to_string(),
            }
        }
        Err(to_error(reason))
    }
}
