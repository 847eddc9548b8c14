//! Tests of the WAL store.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::PermissionsExt;

use super::*;
use crate::storage::wal::block;

fn open(dir: &Path) -> WalStore {
    WalStore::open(dir, Disk::VOLATILE).unwrap().expect("the lock is free")
}

#[test]
fn a_new_directory_is_private_and_an_existing_one_keeps_its_mode() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("agent/job");
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    drop(open(&dir));
    assert_eq!(mode(&dir), 0o700);

    fs::create_dir(root.path().join("plain")).unwrap();
    assert_eq!(mode(&root.path().join("agent")), mode(&root.path().join("plain")));

    fs::set_permissions(&dir, fs::Permissions::from_mode(0o750)).unwrap();
    drop(open(&dir));
    assert_eq!(mode(&dir), 0o750);
}

#[test]
fn an_append_that_is_given_up_during_its_write_does_not_lengthen_the_replica() {
    let dir = tempfile::tempdir().unwrap();
    let block = block::encode(None, b"a").unwrap().0;
    let length = block.len() as u64;
    let store = open(dir.path());
    store.append("x", 0, &block).unwrap();

    let is_unwritten = || fs::metadata(dir.path().join("x.log")).unwrap().len() == length;
    assert!(store.append_if_awaited("x", length, &block, is_unwritten).is_err());
    assert!(store.append_if_awaited("new", 0, &block, || false).is_err());
    assert_eq!(store.bytes(), length);
    drop(store);

    let store = open(dir.path());
    assert_eq!(store.bytes(), length);
    assert_eq!(store.read("x", 0, u64::MAX).unwrap(), block);
}

#[test]
fn neither_a_shorter_copy_nor_a_corrupt_block_destroys_records() {
    let dir = tempfile::tempdir().unwrap();
    let block = block::encode(None, b"a").unwrap().0;
    let mut blocks = block.repeat(3);
    let store = open(dir.path());
    store.append("x", 0, &blocks).unwrap();
    store.copy("x", 0, block.len() as u64, &block).unwrap();
    assert_eq!(store.bytes(), blocks.len() as u64);
    drop(store);

    blocks[2 * block.len() - 2] = b'b';
    fs::write(dir.path().join("x.log"), &blocks).unwrap();
    let store = open(dir.path());
    let length = block.len() as u64;
    assert_eq!(store.read("x", 0, u64::MAX).unwrap(), block);
    assert!(matches!(store.read("x", length, u64::MAX), Err(WalStoreError::Corrupt { .. })));
    assert_eq!(store.read("x", 2 * length, u64::MAX).unwrap(), block);

    assert!(matches!(store.copy("y", 0, 3 * length, &blocks), Err(WalStoreError::InvalidBlocks(_))));
    assert!(matches!(store.complete("x", length, &blocks), Err(WalStoreError::InvalidBlocks(_))));
    store.complete("x", length, &block).unwrap();
    assert!(store.list()[0].corrupt.is_empty());

    store.append("z", 0, &block).unwrap();
    fs::remove_dir_all(dir.path()).unwrap();
    assert!(matches!(store.append("z", length, &block), Err(WalStoreError::Closed(_))));
    store.restore_removed().unwrap();
    assert_eq!(read_id(dir.path()).unwrap().as_deref(), Some(store.id()));
    assert_eq!(fs::read(dir.path().join("x.log")).unwrap(), block.repeat(3));
}

#[test]
fn damage_sweep_of_the_only_replica_is_always_noticed() {
    let dir = tempfile::tempdir().unwrap();
    let blocks = block::encode(Some(("p".into(), 1)), b"a").unwrap().0.repeat(2);
    let size = blocks.len() as u64;
    let store = open(dir.path());
    store.copy("x", 0, size, &blocks).unwrap();
    store.append("y", 0, &blocks).unwrap();
    drop(store);

    for file in ["x.log", "x.closed", "y.log", "y.size.part", "id"] {
        let path = dir.path().join(file);
        let intact = fs::read(&path).unwrap();
        let check = || {
            let store = open(dir.path());
            assert_eq!(store.list().len(), 2, "{file}");
            for log in store.list() {
                let is_intact = file != format!("{}.log", log.name);
                assert_eq!((log.size, log.corrupt.is_empty()), (size, is_intact), "{file}");
                assert!(blocks.starts_with(&store.read(&log.name, 0, size).unwrap_or_default()), "{file}");
            }
            // A concurrent test may fork while the lock is held.
            fs::remove_file(dir.path().join("lock")).unwrap();
        };

        for bit in (0..intact.len() * 8).step_by(tepui_testkit::scale(7, 1)) {
            let mut flipped = intact.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            for damaged in [&flipped[..], &intact[..bit / 8]] {
                fs::write(&path, damaged).unwrap();
                check();
            }
        }
        fs::remove_file(&path).unwrap();
        check();
        fs::write(&path, &intact).unwrap();
    }
}

#[test]
fn a_wal_is_listed_until_its_deletion_is_durable() {
    let root = tempfile::tempdir().unwrap();
    let mut store = open(&root.path().join("job"));
    store.append("x", 0, &block::encode(None, b"a").unwrap().0).unwrap();

    store.disk = Disk::failing_to_sync("job");
    assert!(store.delete("x").is_err());
    assert_eq!(store.list().len(), 1);

    store.disk = Disk::VOLATILE;
    store.delete("x").unwrap();
    assert_eq!(store.list(), []);
}

#[test]
fn a_copy_of_its_wal_does_not_make_another_disk_the_same_one() {
    for (id, is_same) in [("", true), ("0123456789ac", true), ("ffffffffffff", false)] {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("id"), id).unwrap();
        fs::write(dir.path().join("1-0123456789ab-alone.log"), "").unwrap();
        assert_eq!(open(dir.path()).was_renamed_from("0123456789ab"), is_same, "{id}");
    }
}

#[test]
fn wals_are_recovered_up_to_the_last_complete_block() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let id = store.id().to_owned();
    let block = block::encode(None, b"a\nb").unwrap().0;
    let size = block.len() as u64;
    assert!(WalStore::open(dir.path(), Disk::VOLATILE).unwrap().is_none(), "one process at a time");
    store.append("x", 0, &block).unwrap();
    assert!(matches!(store.append("x", 0, &block), Err(WalStoreError::SizeMismatch { .. })));
    assert!(matches!(store.append("../x", 0, &block), Err(WalStoreError::NotFound(_))));
    drop(store);
    let file = OpenOptions::new().write(true).open(dir.path().join("x.log")).unwrap();
    file.write_all_at(&block[..block.len() - 1], size).unwrap();

    let store = open(dir.path());
    assert_eq!((store.id(), store.bytes()), (id.as_str(), size));
    assert_eq!(store.read("x", size - 2, 99).unwrap(), b"b\n");
    assert_eq!(store.close("x").unwrap(), size);
    drop(store);

    let store = open(dir.path());
    assert!(matches!(store.append("x", size, &block), Err(WalStoreError::Closed(_))));
    assert!(store.complete("x", 0, &block).is_err());
    store.complete("x", size, &block).unwrap();
    store.copy("y", 0, size, &block[..5]).unwrap();
    assert!(matches!(store.read("y", 0, 1), Err(WalStoreError::NotFound(_))), "a partial copy is invisible");
    assert!(matches!(store.copy("y", 6, size, &block[6..]), Err(WalStoreError::SizeMismatch { .. })));
    store.copy("y", 5, size, &block[5..]).unwrap();
    assert!(matches!(store.append("y", size, &block), Err(WalStoreError::Closed(_))));
    let listed = Vec::from_iter(store.list().into_iter().map(|log| (log.name, log.size, log.closed)));
    assert_eq!(listed, [("x".to_owned(), 2 * size, true), ("y".to_owned(), size, true)]);
    store.delete("y").unwrap();
    store.delete("x").unwrap();
    store.delete("x").unwrap();
    assert!(matches!(store.read("x", 0, 1), Err(WalStoreError::NotFound(_))));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "id and lock");
}
