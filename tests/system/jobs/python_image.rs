//! Streams whose Python functions run in an image, and what the mounts for them give a team.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::Result;
use tepui::cluster::Options;
use tepui_streaming::local::published_files;
use tepui_testkit::image::{BUSYBOX, Compression, TestImage};
use tepui_testkit::{Prerequisite, require, run_command};
use tepui_tests::harness::{self, TestCluster, eventually};
use tokio::process::Command;

use crate::streams::{assert_contains, run_as};

const TEPUI: &str = env!("CARGO_BIN_EXE_tepui-under-test");
const STREAM: &str = "operators = [{ call = 'f', columns = { uid = 'int' } }]
source = { kind = 'generator', records = 1 }
executors.count = 1
python.path = 'f.py'
";
const FUNCTION: &str = "import os
def f(record):
    for name in os.listdir('/.tepui'):
        assert os.statvfs('/.tepui/' + name).f_flag & os.ST_RDONLY, name
    print('called in', os.getcwd())
    return {'uid': os.getuid()}
";
const FILE_SINK: &str = "sink = { kind = 'files', path = 'out' }";
const REGISTER_SINK: &str = "sink = { kind = 'register', key = ['uid'] }\naggregate = { keys = ['uid'], values = [{ function = 'count', as = 'n' }] }";
const WAL_CHECK: &str = r#"touch "$TEPUI_WAL_DIR/own" && test "$(ls "$TEPUI_WAL_DIR/..")" = "$(id -u)""#;

/// Writes `bare`, which has not even a C library, and `python`, which has this host's interpreter.
async fn write_images(dir: &Path) -> Result<()> {
    let layer = dir.join("layer");
    let mut command = Command::new("python3");
    command.args(["-I", "-S", "-c", include_str!("python_layer.py")]).arg(&layer);
    run_command(&mut command).await?.ensure_success()?;

    let bare = TestImage::busybox().config("User", "app".into()).config("WorkingDir", "/app".into());
    bare.write_layout(&dir.join("bare"), "latest");
    bare.tar(fs::read(layer)?, Compression::None).write_layout(&dir.join("python"), "latest");
    Ok(())
}

async fn wait_for_output(test: &TestCluster, line: &str, expected: &str) -> Result<()> {
    eventually(expected, || async {
        let output = run_command(test.cluster.command().args(line.split(' '))).await.ok()?;
        output.text().contains(expected).then_some(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn functions_run_in_an_image_with_the_rights_of_their_stream() -> Result<()> {
    if !require(Prerequisite::Containers(&["python3", "ldd", BUSYBOX])) {
        return Ok(());
    }

    let images = tempfile::tempdir()?;
    write_images(images.path()).await?;
    let mut options = Options { secure: true, ..harness::stable_options(TEPUI, 1, 1) };
    options.agent_args.push(format!("--image-dir={}", images.path().display()));
    options.agent_args.push("--image-pulls=false".to_owned());
    let test = harness::start(options).await?;
    let token = test.cluster.create_token(&["--user", "ann", "--team", "web", "--role", "web"]).await?;
    let team = Some(token.as_str());

    let dir = test.cluster.dir();
    let write_stream = |name: &str, image: &str, rest: &str| {
        fs::write(
            dir.join("stream.toml"),
            format!("name = '{name}'\n{STREAM}python.image = '{image}'\n{rest}"),
        )
    };
    fs::write(dir.join("f.py"), FUNCTION)?;

    // The image's user could not write to the directory that the driver creates.
    write_stream("admin", "python", FILE_SINK)?;
    run_as(&test, None, "job run stream.toml --wait", 0).await?;
    let output: String = published_files(&dir.join("out"))?.iter().flat_map(fs::read_to_string).collect();
    assert_eq!(output, "uid\n0\n");

    write_stream("team", "bare", REGISTER_SINK)?;
    run_as(&test, team, "job run stream.toml", 0).await?;
    wait_for_output(&test, "stream status team", "the image bare has no `python3`").await?;

    write_stream("team", "python", REGISTER_SINK)?;
    run_as(&test, team, "job run stream.toml --wait", 0).await?;
    assert_contains(&run_as(&test, team, "job logs team --all", 0).await?, "called in /mnt/mesos/sandbox");

    // Any task may ask for a WAL directory, and sees only that of its user.
    fs::write(dir.join("wal.sh"), WAL_CHECK)?;
    for token in [None, team] {
        run_as(&test, token, "run --image bare --env TEPUI_NEEDS_WAL_DIR=1 --file wal.sh -- sh wal.sh", 0)
            .await?;
    }

    fs::create_dir(dir.join("own"))?;
    fs::set_permissions(dir.join("own"), Permissions::from_mode(0o777))?;
    write_stream("host", "python", &FILE_SINK.replace("out", "own/out"))?;
    run_as(&test, team, "job run stream.toml", 0).await?;
    wait_for_output(&test, "stream status host", "access_host_paths").await
}
