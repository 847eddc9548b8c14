//! Git revision and build time of the running executable, which passes them in so that a commit rebuilds no library.

use std::sync::OnceLock;

use tepui_proto::origin::Origin;

static CURRENT: OnceLock<BuildInfo> = OnceLock::new();

/// What `tepui version` and `/version` report about a build. [`build_info!`](crate::build_info!) creates it.
#[derive(Clone, Copy, Debug, Default)]
pub struct BuildInfo {
    pub git_sha: Option<&'static str>,
    pub git_branch: Option<&'static str>,
    pub git_tag: Option<&'static str>,
    /// `YYYY-MM-DD HH:MM:SS` in UTC.
    pub date: &'static str,
    pub unix_seconds: &'static str,
}

impl BuildInfo {
    pub(crate) fn install(self) {
        CURRENT.get_or_init(|| self);
        tepui_http::process::set_build_time(self.date, self.unix_seconds);
    }

    pub(crate) fn current() -> Self {
        CURRENT.get().copied().unwrap_or_default()
    }

    pub(crate) fn origin(self) -> Origin {
        Origin { git_sha: self.git_sha, git_branch: self.git_branch, git_tag: self.git_tag }
    }
}
