//! Discovery of the host's cgroup mounts from `/proc`. Both cgroup versions may be mounted at once, with each
//! controller in one of them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The directory under which cgroups of one controller can be created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) version: Version,
    pub(crate) folder: PathBuf,
}

/// Cgroup version. The names of the control files differ between the two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    One,
    Two,
}

/// The discovered cgroup hierarchies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Places {
    pub(crate) controllers: BTreeMap<String, Place>,
    /// The v2 hierarchy, even if it has no controllers: it can kill a whole cgroup at once.
    pub(crate) unified: Option<PathBuf>,
}

impl Places {
    /// Parses `/proc/self/mountinfo` and `/proc/self/cgroup`. `controllers` lists the controllers of a v2 cgroup.
    pub(crate) fn read(mounts: &str, own: &str, controllers: impl Fn(&Path) -> Vec<String>) -> Self {
        // Lines look like `5:memory:/a/b`, or `0::/a` for v2.
        let own: BTreeMap<&str, &str> = own
            .lines()
            .filter_map(|line| line.split_once(':')?.1.split_once(':'))
            .flat_map(|(names, path)| names.split(',').map(move |name| (name, path)))
            .collect();
        let mut places = Self::default();
        for mount in mounts.lines().filter_map(Mount::parse) {
            match mount.kind {
                "cgroup" => {
                    for name in mount.options.split(',') {
                        let Some(folder) = own.get(name).and_then(|path| mount.folder(path)) else {
                            continue;
                        };
                        let place = Place { version: Version::One, folder };
                        places.controllers.insert(name.to_owned(), place);
                    }
                }
                "cgroup2" => {
                    let Some(folder) = own.get("").and_then(|path| mount.folder(path)) else { continue };
                    // Except for the root, a cgroup with processes cannot have limited children, so use the parent of
                    // the agent's cgroup.
                    let folder = match folder.parent() {
                        Some(parent) if folder != Path::new(&mount.point) => parent.to_owned(),
                        _ => folder,
                    };
                    for name in controllers(&folder) {
                        let place = Place { version: Version::Two, folder: folder.clone() };
                        places.controllers.entry(name).or_insert(place);
                    }
                    places.unified = Some(folder);
                }
                _ => {}
            }
        }
        places
    }
}

struct Mount<'a> {
    /// The directory of the file system that is mounted.
    root: &'a str,
    point: &'a str,
    kind: &'a str,
    options: &'a str,
}

impl<'a> Mount<'a> {
    /// `36 35 98:0 <root> <point> rw,noatime shared:1 - <kind> <source> <options>`
    fn parse(line: &'a str) -> Option<Self> {
        let (place, what) = line.split_once(" - ")?;
        let mut place = place.split(' ').skip(3);
        let (root, point) = (place.next()?, place.next()?);
        let mut what = what.split(' ');
        let (kind, _, options) = (what.next()?, what.next()?, what.next()?);
        Some(Self { root, point, kind, options })
    }

    /// Returns the path of a cgroup under this mount.
    fn folder(&self, group: &str) -> Option<PathBuf> {
        let below = Path::new(group).strip_prefix(self.root).ok()?;
        Some(if below.as_os_str().is_empty() { self.point.into() } else { Path::new(self.point).join(below) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one(folder: &str) -> Place {
        Place { version: Version::One, folder: folder.into() }
    }

    fn two(folder: &str) -> Place {
        Place { version: Version::Two, folder: folder.into() }
    }

    #[test]
    fn both_versions_are_found_on_a_hybrid_host() {
        let mounts = "25 1 0:22 / /proc rw - proc proc rw\n\
            30 1 0:25 / /sys/fs/cgroup/memory rw,relatime shared:9 - cgroup cgroup rw,memory\n\
            31 1 0:26 / /sys/fs/cgroup/cpu rw,relatime - cgroup cgroup rw,cpu,cpuacct\n\
            39 1 0:33 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw";
        let own = "4:memory:/a/b\n2:cpu,cpuacct:/\n9:name=systemd:/\n0::/";
        let places = Places::read(mounts, own, |_| Vec::new());
        assert_eq!(places.controllers["memory"], one("/sys/fs/cgroup/memory/a/b"));
        assert_eq!(places.controllers["cpu"], one("/sys/fs/cgroup/cpu"));
        assert_eq!(places.unified, Some("/sys/fs/cgroup/unified".into()));
        assert_eq!(places.controllers.len(), 3);
    }

    #[test]
    fn a_systemd_service_creates_cgroups_next_to_its_own() {
        let mounts = "30 1 0:25 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw,nsdelegate";
        let controllers = |folder: &Path| {
            assert_eq!(folder, Path::new("/sys/fs/cgroup/system.slice"));
            vec!["memory".to_owned(), "pids".to_owned()]
        };
        let places = Places::read(mounts, "0::/system.slice/tepui-agent.service", controllers);
        assert_eq!(places.controllers["pids"], two("/sys/fs/cgroup/system.slice"));
        let first = Places::read(mounts, "0::/", |_| Vec::new());
        assert_eq!(first.unified, Some("/sys/fs/cgroup".into()));
    }

    #[test]
    fn paths_are_relative_to_the_mounted_subtree() {
        let mounts = "30 1 0:25 /docker/x /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory";
        let places = Places::read(mounts, "4:memory:/docker/x/y", |_| Vec::new());
        assert_eq!(places.controllers["memory"], one("/sys/fs/cgroup/memory/y"));
        assert_eq!(Places::read(mounts, "4:memory:/elsewhere", |_| Vec::new()), Places::default());
    }
}
