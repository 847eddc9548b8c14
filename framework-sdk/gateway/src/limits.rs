//! The limit on requests in progress. One principal can take only half of it.

use std::cell::RefCell;
use std::collections::BTreeMap;

use super::error::{ApiError, ErrorCode};

const MAX_REQUESTS: usize = 512;
const MAX_PRINCIPAL_REQUESTS: usize = MAX_REQUESTS / 2;

/// The number of requests of each principal that has any.
#[derive(Default)]
pub(super) struct RequestLimit(RefCell<BTreeMap<Option<String>, usize>>);

/// Counts as a request until it is dropped.
pub(super) struct RequestPermit<'a> {
    limit: &'a RequestLimit,
    principal: Option<String>,
}

impl RequestLimit {
    /// `what` names the kind of request in the plural.
    pub(super) fn acquire(
        &self,
        principal: Option<String>,
        what: &str,
    ) -> Result<RequestPermit<'_>, ApiError> {
        let mut counts = self.0.borrow_mut();
        let message = if counts.get(&principal).is_some_and(|own| *own >= MAX_PRINCIPAL_REQUESTS) {
            format!("you have {MAX_PRINCIPAL_REQUESTS} {what} in progress on this master; retry later")
        } else if counts.values().sum::<usize>() >= MAX_REQUESTS {
            format!("this master has {MAX_REQUESTS} {what} in progress; retry later, or on another master")
        } else {
            *counts.entry(principal.clone()).or_default() += 1;
            return Ok(RequestPermit { limit: self, principal });
        };
        Err(ApiError::new(ErrorCode::TooManyRequests, message))
    }
}

impl Drop for RequestPermit<'_> {
    fn drop(&mut self) {
        let mut counts = self.limit.0.borrow_mut();
        match counts.get_mut(&self.principal) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(counts.remove(&self.principal)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_principal_leaves_room_for_another_and_a_finished_request_frees_its_place() {
        let limit = RequestLimit::default();
        let fill = |name: &str| -> Vec<_> {
            std::iter::from_fn(|| limit.acquire(Some(name.to_owned()), "requests").ok()).collect()
        };

        let first = fill("ana");
        let second = fill("bob");
        assert_eq!([first.len(), second.len(), fill("eve").len()], [256, 256, 0]);

        drop(first);
        assert_eq!(fill("eve").len(), 256);
        drop(second);
        assert!(limit.0.borrow().is_empty());
    }
}
