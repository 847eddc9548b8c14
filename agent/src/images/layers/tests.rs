//! Tests of layer semantics and limits, and a comparison with `umoci unpack` on `TEPUI_LAYER_SEEDS` generated images.

use std::collections::BTreeMap;
use std::io::{Seek, Write};
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;
use tepui_testkit::image::{Compression, Layer, TestImage};
use tepui_testkit::{Prerequisite, require, require_ci_tier};

use super::*;

/// `cap_dac_override,cap_fowner=ep`, whose encoding contains a newline.
const CAPABILITIES: [u8; 20] = [1, 0, 0, 2, b'\n', 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

fn unpack(image: &TestImage) -> io::Result<TempDir> {
    let root = tempfile::tempdir()?;
    let mut unpacker = Unpacker::new(root.path(), UnpackLimits { max_bytes: 2 << 20, max_entries: 500 })?;
    for (index, layer) in image.layers.iter().enumerate() {
        let mut file = tempfile::tempfile()?;
        file.write_all(&layer.data)?;
        file.rewind()?;
        unpacker.apply(file, image.configuration["rootfs"]["diff_ids"][index].as_str().unwrap())?;
    }
    Ok(root)
}

fn image(layer: Layer) -> TestImage {
    TestImage::scratch().layer(layer)
}

fn files(paths: &str) -> Layer {
    paths.split(' ').fold(Layer::new(), |layer, path| layer.file(path, ""))
}

fn describe(root: &Path) -> BTreeMap<String, String> {
    let (mut tree, mut pending) = (BTreeMap::new(), vec![root.to_owned()]);
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
            let (path, stat) = (entry.path(), entry.metadata().unwrap());
            let xattrs = ["user.a", "user.b", "security.capability"].map(|name| read_xattr(&path, name));
            let content =
                (stat.is_file().then(|| fs::read_to_string(&path).unwrap()), fs::read_link(&path).ok());
            let numbers =
                (stat.uid(), stat.gid(), stat.nlink(), stat.rdev(), stat.mtime(), stat.mtime_nsec());
            let name = path.strip_prefix(root).unwrap().display().to_string();
            tree.insert(name, format!("{:o} {numbers:?} {content:?} {xattrs:?}", stat.mode()));
            pending.extend(stat.is_dir().then_some(path));
        }
    }
    tree
}

fn read_xattr(path: &Path, name: &str) -> Option<Vec<u8>> {
    let mut value = [0_u8; 64];
    rustix::fs::lgetxattr(path, name, &mut value).ok().map(|length| value[..length].to_vec())
}

fn list(image: &TestImage) -> String {
    describe(unpack(image).unwrap().path()).into_keys().collect::<Vec<_>>().join(" ")
}

#[test]
fn whiteouts_hide_only_lower_layers_in_any_order() {
    if !require(Prerequisite::Containers(&[])) {
        return;
    }
    let base = image(files("a/b/old a/gone f"));
    for (first, second, expected) in [
        ("a/b/new", "a/.wh..wh..opq", "a a/b a/b/new f"),
        ("a/b/new", ".wh.a", "a a/b a/b/new f"),
        ("f", ".wh.f a/.wh.gone", "a a/b a/b/old f"),
        ("f/new", ".wh..wh..opq", "f f/new"),
        ("a", "a/.wh.b missing/.wh.x", "a f"),
    ] {
        for paths in [format!("{first} {second}"), format!("{second} {first}")] {
            assert_eq!(list(&base.clone().layer(files(&paths))), expected, "{paths}");
        }
    }
    assert_eq!(list(&base.layer(Layer::new().symlink("a", "/").file("a/.wh.f", ""))), "a f");
}

#[test]
fn nothing_outside_the_root_changes() {
    if !require(Prerequisite::Containers(&[])) {
        return;
    }
    let outside = unpack(&image(files("kept"))).unwrap();
    let (before, absolute) = (describe(outside.path()), outside.path().to_str().unwrap());
    for target in [absolute.to_owned(), format!("missing/{}{absolute}", "../".repeat(20))] {
        let base = image(Layer::new().symlink("dir", &target).symlink("file", &format!("{target}/kept")));
        let changes =
            files("dir/.wh.kept dir/.wh..wh..opq dir/new").hard_link("link", "file").file("file", "x");
        let root = unpack(&base.clone().layer(changes)).unwrap();
        assert!(root.path().join(&absolute[1..]).join("new").exists());
        assert!(unpack(&base.layer(Layer::new().hard_link("link", "dir/kept"))).is_err());
        assert_eq!(describe(outside.path()), before);
    }
    let root = unpack(&image(Layer::new().dir("a").xattr("trusted.overlay.redirect", b"/b"))).unwrap();
    assert_eq!(read_xattr(&root.path().join("a"), "trusted.overlay.redirect"), None);
}

#[test]
fn a_bad_layer_is_rejected_with_its_cause() {
    if !require(Prerequisite::Containers(&[])) {
        return;
    }
    let large = Layer::new().file("a", vec![0; 1 << 20]);
    let raw = |tar: &[u8]| TestImage::scratch().tar(tar.to_vec(), Compression::Zstd);
    let (mut swapped, mut cut) = (image(files("a")), raw(&large.to_tar()));
    swapped.layers = image(files("b")).layers;
    cut.layers[0].data.pop();
    let deep = "d/".repeat(250);
    for (image, expected) in [
        (image(files("a/../../\x1b")), "entry 'a/../../\\u{1b}': the path escapes the image"),
        (image(Layer::new().hard_link("a", "../b")), "hard link to '../b': the path escapes"),
        (image(files("a/.wh...")), "invalid whiteout"),
        (image(Layer::new().symlink("a", "a").file("a/b", "")), "symbolic links"),
        (image(files(&format!("{deep}{deep}f"))), "more than 256 directories"),
        (image(files(&format!("a/{deep}f b/{deep}f"))), "limit of 500 entries"),
        (raw(&large.to_tar()).layer(large.clone()), "limit of 2097152 bytes"),
        (raw(&vec![0; 3 << 20]), "limit of 2097152 bytes"),
        (raw(&files("a").record("comment", &vec![0; 1 << 20]).to_tar()), "headers of an entry exceed"),
        (image(files("a").record("uid", b"4294967295")), "invalid owner"),
        (image(files("a").record("GNU.sparse.major", b"1")), "without --sparse"),
        (raw(&large.to_tar()[..5000]), "corrupt layer: it is truncated"),
        (raw(b"not an archive"), "corrupt layer"),
        (cut, "corrupt layer"),
        (swapped, "corrupt layer: its digest is sha256:"),
    ] {
        let error = unpack(&image).expect_err(expected).to_string();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

#[test]
fn archives_of_other_tools_are_read() {
    if !require(Prerequisite::Containers(&["tar"])) {
        return;
    }
    let long = "n".repeat(150);
    let source = unpack(&image(files(&long).symlink(&format!("{long}2"), &long))).unwrap();
    let sparse = File::create(source.path().join("sparse")).unwrap();
    sparse.set_len(10_000).and_then(|()| sparse.set_modified(std::time::UNIX_EPOCH)).unwrap();
    for options in [["--format=gnu", "--sparse"], ["--format=pax", "--pax-option=comment=global"]] {
        let tar = Command::new("tar").args(options).args(["-c", "."]).current_dir(&source).output().unwrap();
        let mut image = TestImage::scratch().tar(tar.stdout, Compression::Zstd);
        let skippable_frame = [0x50, 0x2a, 0x4d, 0x18, 1, 0, 0, 0, 7];
        image.layers[0].data.splice(..0, skippable_frame);
        assert_eq!(describe(unpack(&image).unwrap().path()), describe(source.path()));
    }
    let unpadded = Layer::new().file("a", "x").to_tar()[..3 * 512 + 1].to_vec();
    assert_eq!(
        list(&TestImage::scratch().tar(unpadded, Compression::None).tar(Vec::new(), Compression::None)),
        "a"
    );
}

/// Appends random changes of one directory. Few names make the layers collide.
fn generate(rng: &mut StdRng, mut layer: Layer, dir: &str, linkable: &mut Vec<String>) -> Layer {
    let names = ["a", "b", "c", "é\n d", ".wh.a", ".wh.b", ".wh..wh..opq"];
    let count = rng.random_range(1..=5);
    for name in names.sample(rng, count) {
        let (path, kind) = (format!("{dir}/{name}"), rng.random_range(0..12));
        if name.starts_with(".wh.") {
            layer = layer.file(&path, "");
            continue;
        }
        layer = match (kind, linkable.choose(rng)) {
            (0..6, _) => {
                layer.dir(&path).xattr(["user.a", "user.b"][kind % 2], &[b'\n', b'\n', rng.random()])
            }
            (6, _) => layer.symlink(&path, ["/data/a", "../b", "missing"].choose(rng).unwrap()),
            (7, _) if rng.random() => layer.fifo(&path),
            (7, _) => layer.char_device(&path, 1, 3),
            (8, Some(target)) => layer.hard_link(&path, target),
            (9, _) => layer.file(&path, "").xattr("security.capability", &CAPABILITIES),
            _ => layer.file(&path, rng.random::<u64>().to_string()),
        };
        layer =
            layer.mode(rng.random_range(0..=0o7777)).owner(rng.random_range(0..3), rng.random_range(0..3));
        layer = layer.record("mtime", format!("{}.25", rng.random::<u16>()).as_bytes());
        if kind >= 6 {
            linkable.push(path);
        } else if path.matches('/').count() < 4 {
            layer = generate(rng, layer, &path, linkable);
        }
    }
    layer
}

#[test]
fn generated_layers_unpack_as_with_umoci() {
    if !require_ci_tier() || !require(Prerequisite::Containers(&["umoci"])) {
        return;
    }
    for seed in 0..std::env::var("TEPUI_LAYER_SEEDS").map_or(25, |seeds| seeds.parse().unwrap()) {
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut image =
            image(Layer::new().dir("data").symlink("absolute", "/data").symlink("up", "../../absolute"));
        for _ in 0..rng.random_range(2..7) {
            let dir = ["data", "./data", "/data", "absolute", "up"].choose(rng).unwrap();
            image = image.layer(generate(rng, Layer::new(), dir, &mut Vec::new()));
        }
        let dir = tempfile::tempdir().unwrap();
        image.write_layout(&dir.path().join("image"), "latest");
        let umoci = Command::new("umoci")
            .args(["unpack", "--image=image", "out"])
            .current_dir(&dir)
            .output()
            .unwrap();
        assert!(umoci.status.success(), "seed {seed}: {umoci:?}");
        let (ours, theirs) = (unpack(&image).unwrap(), dir.path().join("out/rootfs"));
        // If a whiteout comes after a directory's entry, umoci leaves the current time on the directory.
        for path in describe(&theirs).keys() {
            let stat = fs::symlink_metadata(theirs.join(path)).unwrap();
            if stat.is_dir() && stat.mtime() > 1_000_000_000 {
                let time = fs::metadata(ours.path().join(path)).unwrap().modified().unwrap();
                File::open(theirs.join(path)).unwrap().set_modified(time).unwrap();
            }
        }
        let (ours, theirs) = (describe(ours.path()), describe(&theirs));
        for path in ours.keys().chain(theirs.keys()) {
            assert_eq!(ours.get(path), theirs.get(path), "seed {seed}: {path:?}");
        }
    }
}
