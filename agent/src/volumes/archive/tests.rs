//! Tests of volume archives: what they keep, what they refuse, and that corruption is found.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{CWD, FileType, Mode, XattrFlags, lgetxattr, lsetxattr, mknodat};
use tar::{EntryType, Header};
use tempfile::TempDir;
use tepui_agent_core::VolumeName;
use tepui_testkit::{MountedShare, Prerequisite, require, scale};

use super::*;
use crate::layout::Layout;
use crate::volumes;

const SIZE_BYTES: u64 = 1 << 20;

fn create_volume() -> TempDir {
    let volume = tempfile::tempdir().unwrap();
    let dir = volume.path().join("d".repeat(120));
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("rows"), "8000\n".repeat(500)).unwrap();
    fs::write(dir.join(OsStr::from_bytes(b"\xff \n")), "").unwrap();
    fs::hard_link(dir.join("rows"), volume.path().join("linked")).unwrap();
    symlink("/no//such/./file", volume.path().join("short")).unwrap();
    symlink(&dir, volume.path().join("long")).unwrap();
    mknodat(CWD, dir.join("fifo"), FileType::Fifo, Mode::RUSR, 0).unwrap();

    let sparse = File::create(volume.path().join("sparse")).unwrap();
    sparse.write_all_at(b"middle", SIZE_BYTES).unwrap();
    sparse.set_len(2 * SIZE_BYTES).unwrap();
    sparse.set_modified(std::time::UNIX_EPOCH).unwrap();

    if require(Prerequisite::Root) {
        lchown(dir.join("rows"), Some(2_010_000_007), Some(7)).unwrap();
        lchown(volume.path().join("short"), Some(8), Some(9)).unwrap();
    }
    let _unsupported = lsetxattr(dir.join("rows"), "user.note", b"a\n\0b", XattrFlags::empty());
    fs::set_permissions(dir.join("rows"), Permissions::from_mode(0o4750)).unwrap();
    fs::set_permissions(&dir, Permissions::from_mode(0o1710)).unwrap();
    volume
}

/// Returns all that a copy must keep of a tree.
fn describe(path: &Path) -> String {
    let stat = fs::symlink_metadata(path).unwrap();
    let mut note = [0_u8; 8];
    let _absent = lgetxattr(path, "user.note", &mut note[..]);
    let content = stat.is_file().then(|| crc32c::crc32c(&fs::read(path).unwrap()));
    let facts = (stat.mode(), stat.uid(), stat.gid(), stat.mtime(), stat.nlink(), note, content);
    let mut text = format!("{facts:?} {:?}\n", fs::read_link(path).ok());

    if stat.is_dir() {
        let mut names: Vec<_> = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        for name in names {
            text += &format!("{name:?} {}", describe(&path.join(&name)));
        }
    }
    text
}

fn export(volumes: &[PathBuf]) -> Vec<u8> {
    let mut archive = Vec::new();
    pack(volumes, None, &mut archive, &mut |_, _| Ok(true)).unwrap();
    archive
}

fn unpack_one(mut archive: &[u8], size_bytes: u64, is_allowed: bool) -> io::Result<TempDir> {
    let copy = tempfile::tempdir()?;
    let destination = Destination { dir: copy.path().to_owned(), size_bytes };
    unpack(&mut archive, &[destination], &mut |_, _| Ok(is_allowed)).map(|()| copy)
}

#[test]
fn an_import_keeps_owners_modes_links_and_holes_or_changes_nothing() {
    let sources = [create_volume(), tempfile::tempdir().unwrap()];
    let archive = export(&sources.each_ref().map(|source| source.path().to_owned()));
    let dir = tempfile::tempdir().unwrap();
    let (layout, _lock) = Layout::open(dir.path()).unwrap();
    let targets = ["a", "b"].map(|id| (VolumeName { role: "web".to_owned(), id: id.to_owned() }, SIZE_BYTES));
    targets.iter().for_each(|(name, _)| volumes::create(&layout, name).unwrap());
    let import =
        |mut bytes: &[u8]| volumes::import(&layout, &targets, &mut bytes, &mut |_, _| Ok(true), false);
    let first = layout.volume(&targets[0].0);

    assert!(import(&archive[..archive.len() - 2_048]).unwrap_err().to_string().contains("incomplete"));
    assert_eq!(fs::read_dir(&first).unwrap().count(), 0);

    import(&archive).unwrap();
    assert!(import(&archive).unwrap_err().to_string().contains("is not empty"));
    for (source, (name, _)) in sources.iter().zip(&targets) {
        assert_eq!(describe(&layout.volume(name)), describe(source.path()));
    }
    assert!(fs::metadata(first.join("sparse")).unwrap().blocks() * 512 < SIZE_BYTES);
}

#[test]
fn damage_sweep_of_a_volume_export_never_imports_a_wrong_value() {
    let volume = create_volume();
    let intact = export(&[volume.path().to_owned()]);
    let expected = describe(volume.path());

    for seed in 0..scale(100, 10_000) {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut archive = intact.clone();
        let at = rng.random_range(0..archive.len());
        if seed % 4 == 0 {
            archive.truncate(at);
        } else {
            archive[at] ^= 1 << rng.random_range(0..8);
        }

        // Only the padding after the checksum does not matter.
        let copy = unpack_one(&archive, SIZE_BYTES, true);
        assert_eq!(verify_volume_archive(&mut &archive[..]).is_ok(), copy.is_ok(), "seed {seed}");
        if let Ok(copy) = copy {
            assert_eq!(describe(copy.path()), expected, "seed {seed}");
        }
    }
}

#[test]
fn the_owners_rights_and_the_volumes_size_limit_a_copy() {
    let volume = create_volume();
    let dirs = [volume.path().to_owned()];
    let mut refused = Vec::new();
    assert!(pack(&dirs, None, &mut refused, &mut |_, _| Ok(false)).is_err());
    assert!(verify_volume_archive(&mut &refused[..]).unwrap_err().to_string().contains("may not run tasks"));

    let archive = export(&dirs);
    assert_eq!(unpack_one(&archive, SIZE_BYTES, false).unwrap_err().kind(), io::ErrorKind::PermissionDenied);

    let needed = verify_volume_archive(&mut &archive[..]).unwrap().sizes[0];
    unpack_one(&archive, needed, true).unwrap();
    assert!(unpack_one(&archive, needed - 1, true).unwrap_err().to_string().contains("raise `size`"));
}

#[test]
fn an_inspection_finds_the_size_that_an_import_needs_and_the_owner() {
    let volume = create_volume();
    let needed = verify_volume_archive(&mut &export(&[volume.path().to_owned()])[..]).unwrap().sizes[0];
    let inspect_as = |uid| {
        let volumes = [(volume.path().to_owned(), SIZE_BYTES)];
        inspect(&volumes, TaskAccount::Other(uid), &mut |_, _| Ok(true)).unwrap().volumes[0]
    };

    let usage = inspect_as(volume.path().metadata().unwrap().uid());

    // Each further name of a file takes a few bytes more in the archive.
    assert!((needed - 16..=needed).contains(&usage.used_bytes), "{usage:?} for {needed}");
    assert!(usage.has_files_of_account && !inspect_as(4_242).has_files_of_account);
}

#[test]
fn a_time_before_1970_is_kept_and_written_as_gnu_tar_does() {
    let volume = tempfile::tempdir().unwrap();
    let modified = std::time::UNIX_EPOCH - std::time::Duration::from_secs(2);
    File::create(volume.path().join("old")).unwrap().set_modified(modified).unwrap();

    let archive = export(&[volume.path().to_owned()]);

    let mut reader = tar::Archive::new(&archive[..]);
    let entry = reader.entries().unwrap().flatten().find(|entry| *entry.path_bytes() == *b"0/old").unwrap();
    assert_eq!(hex::encode(entry.header().as_old().mtime), "fffffffffffffffffffffffe");
    let copy = unpack_one(&archive, SIZE_BYTES, true).unwrap();
    assert_eq!(copy.path().join("old").metadata().unwrap().mtime(), -2);
}

#[test]
fn a_share_below_a_volume_is_not_copied() {
    let volume = create_volume();
    let Some(_share) = MountedShare::mount(&volume.path().join("media")) else { return };
    let dir = volume.path().to_owned();

    let packed = pack(std::slice::from_ref(&dir), None, &mut Vec::new(), &mut |_, _| Ok(true));
    let inspected = inspect(&[(dir, SIZE_BYTES)], TaskAccount::Missing, &mut |_, _| Ok(true));

    for error in [packed.unwrap_err(), inspected.unwrap_err()] {
        assert_eq!(error.to_string(), "0/media: it is a mount point; unmount it first");
    }
}

#[test]
fn no_entry_reaches_outside_its_volume() {
    let outside = tempfile::tempdir().unwrap();
    fs::write(outside.path().join("file"), "kept").unwrap();
    let before = describe(outside.path());
    let absolute = format!("{}/file", outside.path().display());
    let relative = format!("0/../{}/file", outside.path().file_name().unwrap().display());

    let volume = tempfile::tempdir().unwrap();
    symlink(outside.path(), volume.path().join("out")).unwrap();
    let mut start = export(&[volume.path().to_owned()]);
    start.truncate(start.len() - 2_048);

    for (kind, name, target, reason) in [
        (EntryType::Regular, "0/out/new", "", "does not follow its directory"),
        (EntryType::Regular, "0/out", "", "exists"),
        (EntryType::Directory, "0/out/", "", "exists"),
        (EntryType::GNUSparse, "0/out", "", "exists"),
        (EntryType::GNUSparse, "0/out/", "", "of this type"),
        (EntryType::Regular, relative.as_str(), "", "leads out"),
        (EntryType::Regular, absolute.as_str(), "", "leads out"),
        (EntryType::Link, "0/link", "0/out/file", "through a symlink"),
        (EntryType::Link, "0/link", absolute.as_str(), "leads out"),
        (EntryType::Char, "0/device", "", "of this type"),
    ] {
        let mut header = Header::new_gnu();
        header.set_metadata(&fs::metadata(&absolute).unwrap());
        header.set_size(0);
        header.as_gnu_mut().unwrap().set_real_size(0);
        header.set_entry_type(kind);
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_link_name_literal(target).unwrap();
        header.set_cksum();

        let error = unpack_one(&[&start[..], &header.as_bytes()[..]].concat(), SIZE_BYTES, true).unwrap_err();
        assert!(error.to_string().contains(reason), "{name}: {error}");
        assert_eq!(describe(outside.path()), before, "{name}");
    }
}

#[test]
fn an_export_of_format_1_is_imported() {
    let package = std::env::var("CARGO_MANIFEST_DIR").unwrap();
    let archive = fs::read(format!("{package}/../tests/fixtures/volume-export-1/export.tar")).unwrap();
    let copy = unpack_one(&archive, SIZE_BYTES, true).unwrap();

    assert_eq!(fs::read_to_string(copy.path().join("symlink")).unwrap(), "8000\n");
    let rows = fs::metadata(copy.path().join("dir/rows")).unwrap();
    assert_eq!((rows.mode(), rows.nlink()), (0o100_640, 2));
    assert_eq!(fs::read(copy.path().join("sparse")).unwrap()[SIZE_BYTES as usize..], *b"end");
}

#[test]
fn an_attribute_that_a_copy_would_lose_is_refused_unless_it_belongs_to_the_host() {
    for (name, is_refused) in [
        ("trusted.overlay.opaque", true),
        ("security.capability", true),
        ("security.selinux", false),
        ("trusted.SGI_ACL_FILE", false),
        ("user.note", false),
    ] {
        assert_eq!(super::format::refuse_lost_xattr(name.as_bytes()).is_err(), is_refused, "{name}");
    }
}
