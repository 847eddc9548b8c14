//! Python compatibility: the package keeps its released names, attributes and signatures.
//!
//! These are read from the source of this build, so they must be recorded in a checkout of the release.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tepui_testkit::require_found;

use super::fixture_root;
use super::interface::Interface;

const FIXTURE: &str = "python.txt";

fn package_dir() -> PathBuf {
    fixture_root().join("../../framework-sdk/python")
}

/// An older Python cannot parse the package.
fn require_python() -> bool {
    let status =
        Command::new("python3").args(["-c", "import sys; sys.exit(sys.version_info < (3, 11))"]).status();
    require_found("Python 3.11 or newer", status.ok().filter(std::process::ExitStatus::success)).is_some()
}

fn observe(source_dir: &Path) -> anyhow::Result<Interface> {
    let output =
        Command::new("python3").arg(package_dir().join("tests/list_api.py")).arg(source_dir).output()?;
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(Interface::parse(std::str::from_utf8(&output.stdout)?))
}

#[test]
fn released_python_items_keep_their_signatures() -> anyhow::Result<()> {
    if !require_python() {
        return Ok(());
    }
    observe(&package_dir().join("src"))?.ensure_covers_each_release(FIXTURE)
}

#[test]
#[ignore = "writes a fixture into the source tree"]
fn record() -> anyhow::Result<()> {
    observe(&package_dir().join("src"))?.record(FIXTURE)
}

#[test]
fn only_changes_that_break_a_caller_are_reported() -> anyhow::Result<()> {
    if !require_python() {
        return Ok(());
    }

    let text = "__all__ = ['Job']\n@dataclass\nclass Job(Base):\n name: str\n def wait(self, run: int, limit=1) -> bool: ...";
    let dir = tempfile::tempdir()?;
    fs::create_dir(dir.path().join("tepui"))?;
    let read = |text: &str| {
        fs::write(dir.path().join("tepui/__init__.py"), text)?;
        observe(dir.path())
    };
    let released = read(text)?;

    for (old, new, is_compatible) in [
        ("limit=1", "limit=1, more=2", true),
        ("run: int", "run: int | None = None", true),
        ("name: str", "name: str\n role: str = ''", true),
        ("['Job']", "[]", false),
        ("(Base)", "", false),
        ("name: str", "name: str\n role: str", false),
        ("@dataclass", "@dataclass(kw_only=True)", false),
        ("def", "async def", false),
        ("limit=1", "*, limit=1", false),
        ("limit=1", "limit=1, *, more", false),
        ("limit=1", "limit=2", false),
        ("bool", "bool | None", false),
    ] {
        let result = read(&text.replace(old, new))?.ensure_covers(&released);
        assert_eq!(result.is_ok(), is_compatible, "from {old} to {new}: {result:?}");
    }
    Ok(())
}
