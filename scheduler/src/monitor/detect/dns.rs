//! Problems of services that get no DNS name.

use tepui_proto::job_driver;
use tepui_scheduler_core::Registry;

use crate::dns::{OmissionCause, OmittedService};
use crate::monitor::object::Subject;
use crate::monitor::problem::{self, Cause, Problem};

pub(in crate::monitor) fn find_problems(registry: &Registry, omitted: &[OmittedService]) -> Vec<Problem> {
    let describe = |service: &OmittedService| {
        let driver = registry.driver(&service.driver)?;
        let subject = match service.name.split_once('.') {
            Some((job, _)) if job_driver::is_reserved(driver.name()) => Subject::job(registry, driver, job),
            _ => Subject::status(registry, driver),
        };

        // The holder is not named, because the viewer may not see it.
        let cause = match service.cause {
            OmissionCause::Taken { .. } => Cause::new(
                &format!(
                    "the name {} and the names of its instances lead to another service of this role, which had \
                     them first",
                    service.name
                ),
                "Rename one of the services.",
                "tepui job status",
            ),
            OmissionCause::TooManyNames => Cause::new(
                "its role or the cluster has too many instances and ports",
                "Stop or scale down services.",
                "tepui job status",
            ),
        };
        Some(Problem::new(problem::DNS_NAME_REFUSED, subject, "has no DNS name", cause))
    };
    omitted.iter().filter_map(describe).collect()
}
