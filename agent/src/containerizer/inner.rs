//! Runtime directory of a nested container, which the agent writes before anything runs. Defines what a nested
//! container inherits from its parent and how many a parent can have.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::Duration;

use tepui_proto::v1;

use super::cgroups::{self, Cgroups};
use super::environment::{TOKEN, marks};
use super::isolators::{Source, refuse, rlimits, source, user};
use super::launcher::{command_in, command_line};
use super::lineage;
use super::nested::Wanted;
use super::session::Line;
use super::{Settings, rooted};
use crate::images::Image;
use crate::supervise::confinement::Confinement;
use crate::supervise::processes;
use crate::supervise::records::{self, Groups, Spec};
use crate::supervise::streams::Streams;
use crate::supervise::view::{self, View};

/// Maximum number of nested containers per parent. More indicates a bug in the client that launches them.
const CONTAINERS_MAX: usize = 1024;
/// Number of nested containers from which terminated sessions are removed.
const CROWDED: usize = 32;
/// Subdirectory of a sandbox that holds the sandboxes of nested containers, as in Mesos.
pub(crate) const INNER_SANDBOXES: &str = "containers";
const GRACE: Duration = Duration::from_secs(1);

/// A nested container whose runtime directory has been created.
pub(super) struct LaidOut {
    pub(super) spec: Spec,
    /// Whether the sandbox must be chowned, because the user differs from the parent container's.
    pub(super) give: bool,
    /// Directories to create, as paths seen by the parent container.
    pub(super) places: Vec<String>,
    /// Symlinks to create, as pairs of target and link path seen by the parent container.
    pub(super) links: Vec<(String, String)>,
}

/// Returns whether a container exists in this directory. Removes one that an earlier agent run prepared but never
/// started. Blocking.
pub(super) fn is_taken(folder: &Path) -> io::Result<bool> {
    if !folder.exists() {
        return Ok(false);
    }
    // Holding the lock prevents a shim from starting.
    let lock = records::try_lock(folder)?;
    if lock.is_none() || records::read_started(folder)?.is_some() || records::read_exit(folder)?.is_some() {
        return Ok(true);
    }
    records::remove(folder)?;
    Ok(false)
}

/// Translates a host path to the path that the container's command sees.
pub(super) fn seen(spec: &Spec, path: &str) -> String {
    spec.view.as_ref().map_or_else(|| path.to_owned(), |view| view.seen(path))
}

/// Returns the sandbox path of a nested container.
pub(super) fn inner_sandbox(around: &Spec, own: &str) -> String {
    format!("{}/{INNER_SANDBOXES}/{own}", around.sandbox)
}

/// Creates the runtime directory of a nested container and writes its spec. Returns `None` if a container with this ID
/// already exists. Blocking.
pub(super) fn lay_out(
    settings: &Settings,
    cgroups: Option<&Cgroups>,
    wanted: &Wanted,
    image: Option<&Image>,
    streams: Option<Streams>,
) -> io::Result<Option<LaidOut>> {
    let outer = wanted.id.outer();
    if wanted.allowance.is_some() && outer.is_nested() {
        let reason = "only a direct child of an executor's container can have its own limits";
        return Err(io::Error::other(reason));
    }
    let outer_folder = outer.folder(&settings.layout);
    let runs = records::read_started(&outer_folder)?.is_some_and(processes::is_alive);
    // A live shim is not enough: it may be waiting for another command after this one has exited.
    if !runs || records::read_exit(&outer_folder)?.is_some() {
        return Err(io::Error::other(format!("container '{outer}' is not running")));
    }
    let around = records::read_spec(&outer_folder)?;
    make_room(&outer_folder)?;
    let folder = wanted.id.folder(&settings.layout);
    let mut private = fs::DirBuilder::new();
    private.mode(0o700).recursive(true).create(outer_folder.join(lineage::INNER))?;
    match private.recursive(false).create(&folder) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(None),
        made => made?,
    }
    let laid_out = specify(settings, wanted, image, around, outer_folder.display().to_string(), streams);
    let written = laid_out.and_then(|mut laid_out| {
        if laid_out.spec.streams == Some(Streams::Pipes) {
            Line::make_pipes(&folder)?;
        }
        if let Some((cgroups, allowance)) = cgroups.zip(wanted.allowance.as_ref()) {
            let groups = cgroups.create_inside(outer.outermost(), wanted.id.own(), allowance)?;
            laid_out.spec.confinement.groups = groups;
        }
        records::write_spec(&folder, &laid_out.spec)
            .inspect_err(|_| cgroups::leave(&laid_out.spec.confinement.groups))?;
        Ok(Some(laid_out))
    });
    if written.is_err() {
        fs::remove_dir_all(&folder)?;
    }
    written
}

fn specify(
    settings: &Settings,
    wanted: &Wanted,
    image: Option<&Image>,
    around: Spec,
    outer: String,
    streams: Option<Streams>,
) -> io::Result<LaidOut> {
    let in_session = streams.as_ref().is_some_and(Streams::is_session);
    let sandbox = match in_session {
        true => around.sandbox.clone(),
        false => inner_sandbox(&around, wanted.id.own()),
    };
    // Use the absolute path as the parent container sees it, since its working directory may be elsewhere.
    let place = seen(&around, &sandbox);
    let mut places = vec![place.clone()];
    let (mut links, mut read_only) = (Vec::new(), Vec::new());
    let view = match image {
        Some(image) => {
            let (view, more) = rooted::lay_out(&settings.layout, wanted, image, &around, &sandbox)?;
            places.extend(more);
            Some(view)
        }
        // Without an image it shares the parent's namespaces, with its own working directory.
        None => {
            let shared = shared(wanted, &around, &place)?;
            for (from, at, _) in &shared {
                places.push(from.clone());
                places.extend(at.rsplit_once('/').map(|(above, _)| above.to_owned()));
                links.push((from.clone(), at.clone()));
            }
            // A directory is made read-only as a whole, so skip it if part of it is also a writable volume.
            let is_written = |folder: &String| {
                shared.iter().any(|(from, _, fixed)| Path::new(from).starts_with(folder) && !fixed)
            };
            read_only.clone_from(&around.confinement.read_only);
            read_only.extend(links.iter().map(|(from, _)| from.clone()).filter(|from| !is_written(from)));
            // An agent that cannot mount does not enforce read-only volumes, just as for commands.
            if !read_only.is_empty() && !view::is_possible() {
                read_only.clear();
            }
            around.view.map(|view| View { folder: place, around: None, ..view })
        }
    };
    let mut confinement = Confinement { read_only, ..around.confinement };
    // Operations on a whole cgroup are reserved for the container that it was created for.
    confinement.groups = Groups { enter: confinement.groups.enter, ..Groups::default() };
    confinement.rlimits.extend(rlimits(wanted.container.as_ref()));
    let mut give = false;
    if let Some(user) = user(wanted.command.user())?.filter(|user| Some(user) != confinement.user.as_ref()) {
        if confinement.user.is_some() {
            let reason = "'command.user' must be the user of the parent container";
            return Err(io::Error::other(reason));
        }
        (confinement.user, give) = (Some(user), true);
    }
    let inherited = around.environment.into_iter().filter(|(name, _)| in_session && name != TOKEN);
    let of_image = image.into_iter().flat_map(|image| image.runtime.variables());
    let seen = view.as_ref().map_or_else(|| sandbox.clone(), |view| view.seen(&sandbox));
    let own = ["MESOS_SANDBOX", "MESOS_DIRECTORY"].map(|name| (name.to_owned(), seen.clone()));
    let variables = wanted.command.environment.iter().flat_map(|environment| &environment.variables);
    let variables = variables.map(|variable| (variable.name().to_owned(), variable.value().to_owned()));
    let marks = marks(settings, &wanted.id.to_string());
    let (program, name, arguments) = match image {
        Some(image) => command_in(image, &wanted.command)?,
        None => command_line(&wanted.command),
    };
    let spec = Spec {
        container_id: wanted.id.to_string(),
        environment: inherited.chain(of_image).chain(own).chain(variables).chain(marks).collect(),
        sandbox,
        program,
        name,
        arguments,
        grace_ms: u64::try_from(GRACE.as_millis()).unwrap_or(u64::MAX),
        ends_with_agent: in_session,
        confinement,
        disk_bytes: None,
        view,
        streams,
        outer: Some(outer),
        stays: false,
    };
    Ok(LaidOut { spec, give, places, links })
}

/// Returns the volumes of a container without an image, each as its source in the parent's sandbox, its target, and
/// whether it is read-only. Paths are as the parent container sees them.
fn shared(wanted: &Wanted, around: &Spec, sandbox: &str) -> io::Result<Vec<(String, String, bool)>> {
    let one = |volume: &v1::Volume| match (source(volume)?, volume.container_path()) {
        (Source::Around(path), at) if !at.starts_with('/') => Ok((
            seen(around, &format!("{}/{path}", around.sandbox)),
            format!("{sandbox}/{}", at.trim_end_matches('/')),
            volume.mode() == v1::volume::Mode::Ro,
        )),
        _ => refuse(
            volume,
            "without an image, the source must be in the parent's sandbox and the target relative",
        ),
    };
    wanted.container.iter().flat_map(|container| &container.volumes).map(one).collect()
}

/// Removes terminated sessions if the parent has many nested containers. Fails if the limit is still reached.
fn make_room(outer: &Path) -> io::Result<()> {
    let folders = lineage::inner_folders(outer);
    if folders.len() < CROWDED {
        return Ok(());
    }
    let mut left = folders.len();
    for folder in folders {
        let has_ended = matches!(records::read_exit(&folder), Ok(Some(_)));
        let was_session = |spec: Spec| spec.streams.is_some_and(|streams| streams.is_session());
        if has_ended && records::read_spec(&folder).is_ok_and(was_session) {
            fs::remove_dir_all(&folder)?;
            left -= 1;
        }
    }
    if left < CONTAINERS_MAX {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the parent already has {left} nested containers; remove those that have terminated"
    )))
}
