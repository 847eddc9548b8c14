//! systemd units: those of the Debian package, and a drop-in with the directories of this host.

use std::path::Path;

use anyhow::ensure;

use super::flags::is_literal;
use super::plan::ServerKind;

pub(super) const PACKAGED_EXECUTABLE: &str = "/usr/bin/tepui";

pub(super) fn unit_name(kind: ServerKind) -> String {
    format!("tepui-{kind}.service")
}

pub(super) fn render_unit(kind: ServerKind, executable: &str) -> String {
    let packaged = match kind {
        ServerKind::Master => include_str!("../../../../debian/tepui-master.service"),
        ServerKind::Agent => include_str!("../../../../debian/tepui-agent.service"),
    };

    // Only the package installs the manual.
    let lines = packaged.split_inclusive('\n').filter(|line| !line.starts_with("Documentation="));
    lines.collect::<String>().replace(PACKAGED_EXECUTABLE, executable)
}

/// `work_dir` must have no symlinks, because systemd finds its mounts by name.
pub(super) fn render_drop_in(
    kind: ServerKind,
    work_dir: &Path,
    settings_file: &Path,
) -> anyhow::Result<String> {
    let work_dir = work_dir.to_string_lossy();
    ensure!(
        is_literal(&work_dir),
        "{work_dir} must consist of letters, digits and /._-+@; choose another --data-dir"
    );
    let settings_file = settings_file.display();

    let mut text = "# Written by `tepui cluster`. Make your own changes with `systemctl edit`.\n".to_owned();
    text += &format!("[Unit]\nRequiresMountsFor={work_dir} {settings_file}\n");
    if kind == ServerKind::Agent {
        text += "# Tasks may use shared directories.\nAfter=remote-fs.target\n";
    }

    text += &format!("\n[Service]\nEnvironment=TEPUI_CONFIG={settings_file}\n");
    if kind == ServerKind::Master {
        text += &format!("ReadWritePaths={work_dir}\n");
    }
    Ok(text)
}
