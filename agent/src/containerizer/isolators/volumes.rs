//! Persistent volume isolator: exposes volumes in the sandbox as symlinks, which any user can create on any host. A
//! read-only volume also needs a mount; see `filesystem.rs`.

use std::io;
use std::path::Path;

use super::Isolator;
use crate::containerizer::launch::request::LaunchRequest;
use crate::layout::Layout;
use crate::runtime_dir::spec::ContainerSpec;
use crate::volumes;

pub(super) struct VolumesIsolator;

impl Isolator for VolumesIsolator {
    fn prepare(&self, layout: &Layout, request: &LaunchRequest, spec: &mut ContainerSpec) -> io::Result<()> {
        volumes::expose(layout, &request.resources, &[], Path::new(&spec.sandbox))
    }
}
