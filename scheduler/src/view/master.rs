//! Operator API view of the master itself: its versions and capabilities.

use tepui_http::process::{BUILD_USER, build_time};
use tepui_proto::origin::Origin;
use tepui_proto::v1::VersionInfo;
use tepui_proto::v1::master_info::capability;
pub(crate) use tepui_scheduler_core::master::view::{CAPABILITIES, master_info};

/// The Mesos version whose protocol Tepui implements. Mesos clients compare it, so it is not Tepui's own version.
pub(crate) const MESOS_VERSION: &str = "1.11.0";

/// Tepui's own version.
pub(crate) const PRODUCT_VERSION: &str = env!("CARGO_PKG_VERSION");

/// Returns the names of the master capabilities.
pub(crate) fn capabilities() -> impl Iterator<Item = &'static str> {
    CAPABILITIES.iter().map(capability::Type::as_str_name)
}

/// Builds the version information of GET_VERSION.
pub(crate) fn version_info(origin: Origin) -> VersionInfo {
    let mut info = VersionInfo {
        version: Some(MESOS_VERSION.to_owned()),
        build_date: Some(build_time().date.to_owned()),
        build_time: Some(build_time().unix_seconds),
        build_user: Some(BUILD_USER.to_owned()),
        ..Default::default()
    };
    origin.add_to_info(&mut info);
    info
}
