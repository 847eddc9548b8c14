//! Test of an image's layers as a task sees them.

use tepui_proto::v1::{self, TaskState};
use tepui_testkit::image::{BUSYBOX, Compression, Layer, TestImage};
use tepui_testkit::{Prerequisite, require};

use crate::containers::namespaces::image_container;
use crate::fixture::{TestAgent, wait_for_lines};
use crate::mock_master::{Master, shell};

#[tokio::test]
async fn a_task_sees_the_merged_layers_and_cannot_open_their_devices() {
    if !require(Prerequisite::Containers(&[BUSYBOX])) {
        return;
    }
    let (master, images) = (Master::start().await, tempfile::tempdir().unwrap());
    let lower = Layer::new().file("a/b/old", "").symlink("var/link", "/a/b").char_device("null", 1, 3);
    let upper = Layer::new().fifo("var/link/new").owner(7, 8).file("a/.wh..wh..opq", "");
    let image = TestImage::busybox().layer(lower).tar(upper.to_tar(), Compression::Zstd);
    image.write_layout(&images.path().join("app"), "latest");
    let agent = TestAgent::start_with(vec![master.address.clone()], |config| {
        config.image_dir = Some(images.path().to_owned());
    })
    .await;
    master.registration(1).await;
    let task = shell("t", "stat -c '%n %F %u:%g' /a/b/* /null; cat /null || echo denied");
    master.run(v1::TaskInfo { container: Some(image_container("app", Vec::new())), ..task }, 1).await;
    master.update("t", TaskState::TaskFinished).await;
    let expected = "/a/b/new fifo 7:8\n/null character special file 0:0\ndenied\n";
    assert_eq!(wait_for_lines(&agent.sandbox("t").join("stdout")).await, expected);
}
