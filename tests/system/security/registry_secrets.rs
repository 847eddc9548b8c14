//! Registry credentials from `tepui secret set` to a pull, and the isolation of cached images between roles.

use tepui_testkit::image::{BUSYBOX, TestImage};
use tepui_testkit::registry::{Access, LOGIN, PROGRAM, Registry};
use tepui_testkit::{Prerequisite, require};
use tepui_tests::harness;

use crate::harness::{TEPUI, User};

#[tokio::test(flavor = "multi_thread")]
async fn a_private_image_starts_only_for_the_role_that_has_its_secret() -> anyhow::Result<()> {
    if !require(Prerequisite::Containers(&[PROGRAM, "curl", BUSYBOX])) {
        return Ok(());
    }
    let registry = Registry::start(Access::Password);
    let image = registry.push("app", "1", &TestImage::busybox().config("Entrypoint", ["env"].into()));
    let mut options = harness::options(TEPUI, 1, 1);
    options.secure = true;
    let flags = ["--image-pulls=true", "--docker-registry", &registry.address];
    options.agent_args.extend(flags.map(str::to_owned));
    let test = harness::start(options).await?;
    let submitter = |role| ["--preset", "submitter", "--role", role, "--run-as", "nobody"];
    let etl = User::create(&test, "etl", &submitter("etl")).await?;
    let web = User::create(&test, "web", &submitter("web")).await?;
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, LOGIN)?;
    etl.run(&["secret", "set", "login", "--from-file", &file.path().to_string_lossy()]).await?;

    let run = ["run", "--image", &image, "--registry-secret", "login"];
    let environment = etl.run(&run).await?;
    assert!(environment.contains("PATH=/bin\n") && !environment.contains(LOGIN), "{environment}");
    assert!(web.fail(&run).await?.contains("role 'web' has no secret 'login'"));
    assert!(web.fail(&run[..3]).await?.contains("needs credentials"));
    Ok(())
}
