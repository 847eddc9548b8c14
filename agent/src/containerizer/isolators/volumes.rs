//! Persistent volume isolator: exposes volumes in the sandbox as symlinks, which any user can create on any host. A
//! read-only volume also needs a mount; see `views.rs`.

use std::io;
use std::path::Path;

use super::Isolator;
use crate::containerizer::start::Start;
use crate::layout::Layout;
use crate::supervise::records::Spec;
use crate::volumes;

pub(super) struct Volumes;

impl Isolator for Volumes {
    fn prepare(&self, layout: &Layout, start: &Start, spec: &mut Spec) -> io::Result<()> {
        volumes::show(layout, &start.resources, &[], Path::new(&spec.sandbox))
    }
}
