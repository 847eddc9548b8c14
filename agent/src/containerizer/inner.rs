//! The folder of a container inside another: what an agent writes there before anything runs. Owns what such a container has of the one around
//! it, and how many there can be.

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

/// In one container. More than that is a mistake of whoever starts them.
const CONTAINERS_MAX: usize = 1024;
/// From here on sessions that have ended make room.
const CROWDED: usize = 32;
/// In a sandbox, where those of the containers inside have theirs; as in Mesos.
pub(crate) const INNER_SANDBOXES: &str = "containers";
const GRACE: Duration = Duration::from_secs(1);

/// One whose folder is laid out.
pub(super) struct LaidOut {
    pub(super) spec: Spec,
    /// The sandbox is to be given to another user than that of the container around it.
    pub(super) give: bool,
    /// Folders that it needs, as the container around it sees them.
    pub(super) places: Vec<String>,
    /// Links that it needs, likewise: to what, and where.
    pub(super) links: Vec<(String, String)>,
}

/// Returns whether there is a container in this folder. One that an agent before this one did not come to start makes way. Blocking.
pub(super) fn is_taken(folder: &Path) -> io::Result<bool> {
    if !folder.exists() {
        return Ok(false);
    }
    // With the lock in hand nobody else can begin.
    let lock = records::try_lock(folder)?;
    if lock.is_none() || records::read_started(folder)?.is_some() || records::read_exit(folder)?.is_some() {
        return Ok(true);
    }
    records::remove(folder)?;
    Ok(false)
}

/// Returns a path of the host as the command of a container sees it.
pub(super) fn seen(spec: &Spec, path: &str) -> String {
    spec.view.as_ref().map_or_else(|| path.to_owned(), |view| view.seen(path))
}

/// Returns the sandbox of a container inside another.
pub(super) fn inner_sandbox(around: &Spec, own: &str) -> String {
    format!("{}/{INNER_SANDBOXES}/{own}", around.sandbox)
}

/// Makes the folder of a container with its specification. Returns nothing if there is one of that name already. Blocking.
pub(super) fn lay_out(
    settings: &Settings,
    cgroups: Option<&Cgroups>,
    wanted: &Wanted,
    image: Option<&Image>,
    streams: Option<Streams>,
) -> io::Result<Option<LaidOut>> {
    let outer = wanted.id.outer();
    if wanted.allowance.is_some() && outer.is_nested() {
        let reason = "only directly inside the container of an executor one has limits of its own";
        return Err(io::Error::other(reason));
    }
    let outer_folder = outer.folder(&settings.layout);
    let runs = records::read_started(&outer_folder)?.is_some_and(processes::is_alive);
    // A supervising process may wait for another command after this one.
    if !runs || records::read_exit(&outer_folder)?.is_some() {
        return Err(io::Error::other(format!("container '{outer}' does not run")));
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
    // As the container around it sees it: its commands may begin elsewhere.
    let place = seen(&around, &sandbox);
    let mut places = vec![place.clone()];
    let (mut links, mut read_only) = (Vec::new(), Vec::new());
    let view = match image {
        Some(image) => {
            let (view, more) = rooted::lay_out(&settings.layout, wanted, image, &around, &sandbox)?;
            places.extend(more);
            Some(view)
        }
        // That of the container around it, from where it begins.
        None => {
            let shared = shared(wanted, &around, &place)?;
            for (from, at, _) in &shared {
                places.push(from.clone());
                places.extend(at.rsplit_once('/').map(|(above, _)| above.to_owned()));
                links.push((from.clone(), at.clone()));
            }
            // A folder is protected as a whole, so not if something of it is shown for writing as well.
            let is_written = |folder: &String| {
                shared.iter().any(|(from, _, fixed)| Path::new(from).starts_with(folder) && !fixed)
            };
            read_only.clone_from(&around.confinement.read_only);
            read_only.extend(links.iter().map(|(from, _)| from.clone()).filter(|from| !is_written(from)));
            // An agent without the right to make mounts protects nothing, as for commands.
            if !read_only.is_empty() && !view::is_possible() {
                read_only.clear();
            }
            around.view.map(|view| View { folder: place, around: None, ..view })
        }
    };
    let mut confinement = Confinement { read_only, ..around.confinement };
    // What is done to the whole of a group is for whoever it was made for.
    confinement.groups = Groups { enter: confinement.groups.enter, ..Groups::default() };
    confinement.rlimits.extend(rlimits(wanted.container.as_ref()));
    let mut give = false;
    if let Some(user) = user(wanted.command.user())?.filter(|user| Some(user) != confinement.user.as_ref()) {
        if confinement.user.is_some() {
            let reason = "'command.user' is not the user of the container around it";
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

/// Returns the volumes of a container without an image: a folder of the sandbox around its own, where that is to be shown, and whether only for
/// reading. Paths are as the container around it sees them.
fn shared(wanted: &Wanted, around: &Spec, sandbox: &str) -> io::Result<Vec<(String, String, bool)>> {
    let one = |volume: &v1::Volume| match (source(volume)?, volume.container_path()) {
        (Source::Around(path), at) if !at.starts_with('/') => Ok((
            seen(around, &format!("{}/{path}", around.sandbox)),
            format!("{sandbox}/{}", at.trim_end_matches('/')),
            volume.mode() == v1::volume::Mode::Ro,
        )),
        _ => refuse(
            volume,
            "without an image, only folders of the sandbox around can be shown, and in its own",
        ),
    };
    wanted.container.iter().flat_map(|container| &container.volumes).map(one).collect()
}

/// Removes sessions that have ended, if there are many of them.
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
        "there are {left} containers inside it already; remove those that have ended"
    )))
}
