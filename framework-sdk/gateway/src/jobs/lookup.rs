//! Finds the driver and the job of a request. The requests of one caller share their lookups for a second.
//!
//! The cache selects drivers and grants nothing: the leader authorizes each command with the request's credentials.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tepui_jobs_core::JobStatus;
use tepui_workloads::jobs::{JobDirectory, JobHandle, JobScope, describe_missing};
use tokio::sync::Semaphore;

use super::{OWNER, ROLE};
use crate::call::Call;
use crate::error::{ApiError, ErrorCode};

const LIFETIME: Duration = Duration::from_secs(1);
const MAX_ENTRIES: usize = 1024;
/// The long polls of one master leave most of a driver's mailbox to other requests.
const MAX_DRIVER_POLLS: usize = 32;

/// A digest of the credentials, and the parameter `owner`.
type CacheKey = ([u8; 32], Option<String>);

#[derive(Default)]
pub(crate) struct DirectoryCache(RefCell<BTreeMap<CacheKey, (Instant, Arc<JobDirectory>)>>);

/// Limits the concurrent reads of long polls for each driver, so that one that does not respond holds up no other.
#[derive(Default)]
pub(crate) struct DriverPolls(RefCell<BTreeMap<String, Weak<Semaphore>>>);

impl DriverPolls {
    pub(super) fn get(&self, driver: &str) -> Rc<Semaphore> {
        let mut drivers = self.0.borrow_mut();
        drivers.get(driver).and_then(Weak::upgrade).unwrap_or_else(|| {
            let permits = Rc::new(Semaphore::new(MAX_DRIVER_POLLS));
            drivers.retain(|_, permits| permits.strong_count() > 0);
            drivers.insert(driver.to_owned(), Rc::downgrade(&permits));
            permits
        })
    }
}

impl DirectoryCache {
    fn get(&self, key: CacheKey, now: Instant) -> Arc<JobDirectory> {
        let mut entries = self.0.borrow_mut();
        if let Some((_, directory)) = entries.get(&key).filter(|(expires_at, _)| now < *expires_at) {
            return directory.clone();
        }

        entries.retain(|_, (expires_at, _)| now < *expires_at);
        let directory = Arc::<JobDirectory>::default();
        if entries.len() < MAX_ENTRIES {
            entries.insert(key, (now + LIFETIME, directory.clone()));
        }
        directory
    }
}

fn to_key(call: &Call) -> CacheKey {
    (call.caller_id, call.text(OWNER.name).map(str::to_owned))
}

/// Returns the scope that the request stands for.
pub(crate) fn select_drivers(call: &Call) -> Result<JobScope, ApiError> {
    let role = call.text(ROLE.name);
    if let Some(Err(error)) = role.map(tepui_proto::role::validate) {
        return Err(ApiError::invalid(ROLE.name, &error.to_string()));
    }

    let directory = call.state.directories.get(to_key(call), Instant::now());
    Ok(JobScope {
        requester: call.requester.clone(),
        role: role.map(str::to_owned),
        owner: call.text(OWNER.name).map(str::to_owned),
        directory: Some(directory),
    })
}

/// Makes the caller's next lookup a new one.
pub(crate) fn forget(call: &Call) {
    call.state.directories.0.borrow_mut().remove(&to_key(call));
}

/// Returns the job of the path with its status. If it does not exist, the handle is that of the only driver.
pub(super) async fn find(
    call: &Call,
    index: Option<u32>,
) -> Result<(JobHandle, Option<Box<JobStatus>>), ApiError> {
    match Box::pin(look_up(call, index)).await {
        Ok((_, None)) | Err(ApiError { code: ErrorCode::NotFound, .. }) => {
            // Its driver may be newer than the cached list.
            forget(call);
            Box::pin(look_up(call, index)).await
        }
        found => found,
    }
}

/// Like [`find`], for a job that must exist.
pub(super) async fn get(call: &Call, index: Option<u32>) -> Result<(JobHandle, Box<JobStatus>), ApiError> {
    let (job, status) = find(call, index).await?;
    Ok((job, status.ok_or_else(|| describe_missing(call.name()))?))
}

async fn look_up(call: &Call, index: Option<u32>) -> Result<(JobHandle, Option<Box<JobStatus>>), ApiError> {
    let job = select_drivers(call)?.find_job(call.name()).await?;
    let status = job.find_status(index).await?;
    Ok((job, status))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookups_are_shared_only_by_one_caller_for_one_owner_and_for_a_moment() {
        let cache = DirectoryCache::default();
        let now = Instant::now();
        let first = cache.get(([1; 32], None), now);
        let is_shared = |key, at| Arc::ptr_eq(&first, &cache.get(key, at));

        assert!(is_shared(([1; 32], None), now + LIFETIME / 2));
        assert!(!is_shared(([2; 32], None), now));
        assert!(!is_shared(([1; 32], Some("bob".to_owned())), now));
        assert!(!is_shared(([1; 32], None), now + LIFETIME));
        assert_eq!(cache.0.borrow().len(), 1);
    }
}
