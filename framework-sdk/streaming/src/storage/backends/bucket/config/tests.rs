//! Tests of S3 settings. Clients are built only for mocks on loopback; the other tests compare strings.

use super::super::profile::parse_sections;
use super::super::tests::{connect, path};
use super::*;
use crate::language::job::BucketUse;
use crate::testing::mock_s3::MockS3;
use crate::testing::tls_front::{CASES, TlsFront, certificate_path};

const PROFILES: &str = r#"
[profile keys]
region = eu-west-1
aws_access_key_id = outdated
[profile role]
role_arn = arn:a
source_profile = keys
external_id = x y
[profile own]
role_arn = arn:a
source_profile = own
aws_access_key_id = own
aws_secret_access_key = s
[profile chain]
role_arn = arn:b
source_profile = sso
[profile process]
credential_process = echo '{"Version": 1, "AccessKeyId": "printed", "SecretAccessKey": "s"}'
[profile sso]
sso_session = abc
sso_account_id = 1
sso_role_name = r
[sso-session abc]
sso_start_url = http://127.0.0.1:1
sso_region = us-east-2
[profile loop]
role_arn = arn:a
source_profile = loop
[profile mfa]
role_arn = arn:a
mfa_serial = 1
[profile failing]
credential_process = exit 3
"#;
/// Its name is the SHA-1 of the session's.
const TOKEN_FILE: &str = ".aws/sso/cache/a9993e364706816aba3e25717850c26c9cd0d89d.json";

/// Runs before any unit test of this crate asks for the host's role, and panics if that request could leave the host.
pub(crate) fn assert_mocked_role(settings: &[(Key, String)]) {
    let is_mocked = matches!(
        settings,
        [(Key::Region, _), (Key::MetadataEndpoint, url)] if url.starts_with("http://127.0.0.1:")
    );
    assert!(is_mocked, "a test must mock the instance role, and use no other");
}

pub(crate) fn parse_environment(text: &str) -> Environment {
    let pairs = text.split_whitespace().map(|pair| pair.split_once('=').unwrap());
    pairs.map(|(name, value)| (format!("AWS_{name}"), value.to_owned())).collect()
}

#[test]
fn credentials_come_from_one_profile() {
    let text = "[other]\nid = no\ntoken = no\n[default]\n# id = no\nidle = no\n  id=a=b \r\n";
    let sections = parse_sections(text);
    assert_eq!(sections["default"]["id"], "a=b");
    assert_eq!(sections["default"].get("token"), None);
    assert!(parse_sections("id = a\n").keys().eq(["default"]));

    let nested = parse_sections("\u{feff}[ profile  'a' ] ; x\ns3 =\n  region = inner\nREGION: outer");
    assert_eq!(nested["profile a"]["s3.region"], "inner");
    assert_eq!(nested["profile a"]["region"], "outer");
}

#[test]
fn the_job_file_takes_precedence_over_the_variables() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let profile = |name| format!("[{name}]\naws_access_key_id = {name}\naws_secret_access_key = s\n");
    std::fs::write(&file, profile("default") + &profile("other")).unwrap();
    let resolve = |config: &BucketConfig, variables: &str| {
        let resolved = config.resolve(&parse_environment(variables), None).unwrap();
        let Some(CredentialSource::Keys(keys)) = resolved.credentials else { panic!("no keys") };
        [resolved.bucket_url, resolved.region, keys.key_id.clone(), keys.token.clone().unwrap_or_default()]
    };
    let general = format!(
        "ENDPOINT_URL=http://127.0.0.1:1 DEFAULT_REGION=a PROFILE=other SHARED_CREDENTIALS_FILE={}",
        file.path().display()
    );
    let specific = format!(
        "{general} ENDPOINT_URL_S3=http://127.0.0.1:2 REGION=b ACCESS_KEY_ID=i SECRET_ACCESS_KEY=s SESSION_TOKEN=t"
    );
    assert_eq!(resolve(&BucketConfig::default(), &general), ["http://127.0.0.1:1/", "a", "other", ""]);
    assert_eq!(resolve(&BucketConfig::default(), &specific), ["http://127.0.0.1:2/", "b", "i", "t"]);
    let config = BucketConfig {
        endpoint: "http://127.0.0.1:3".parse().ok(),
        region: Some("c".to_owned()),
        credentials_file: Some(file.path().to_owned()),
        ..BucketConfig::default()
    };
    assert_eq!(resolve(&config, &specific), ["http://127.0.0.1:3/", "c", "default", ""]);
    for invalid in ["ACCESS_KEY_ID=i", "ENDPOINT_URL=localhost:1"] {
        let resolved =
            BucketConfig::default().resolve(&parse_environment(&format!("{general} {invalid}")), None);
        assert!(matches!(resolved, Err(ConfigError::Invalid { .. })), "{invalid}");
    }
}

#[test]
fn only_the_names_of_s3_count_as_amazon() {
    for (url, expected) in [
        ("https://s3.amazonaws.com", true),
        ("https://s3.us-east-1.amazonaws.com", true),
        ("https://s3-fips.dualstack.us-gov-west-1.amazonaws.com", true),
        ("https://bucket.vpce-1a-2b.s3.eu-west-1.vpce.amazonaws.com", true),
        ("http://s3.amazonaws.com", false),
        ("https://s3.amazonaws.com.invalid", false),
        ("https://s3-1.us-east-1.elb.amazonaws.com", false),
    ] {
        assert_eq!(is_amazon_s3(&url.parse().unwrap()), expected, "{url}");
    }
}

#[test]
fn a_virtual_host_has_the_name_of_the_bucket() {
    let config = BucketConfig { bucket: "b".to_owned(), is_virtual_hosted: true, ..BucketConfig::default() };
    let locate = |server: &str| config.locate_bucket(server.parse().unwrap());
    assert_eq!(locate("https://s3.invalid:9000").unwrap(), "https://b.s3.invalid:9000");
    assert!(locate("http://127.0.0.1:1").is_err());
}

#[test]
fn the_instance_role_reaches_another_endpoint_only_on_request_and_outlives_an_outage() {
    const ROLE: &str =
        r#"{"AccessKeyId":"i","SecretAccessKey":"s","Token":"t","Expiration":"2200-01-01T00:00:00Z"}"#;
    let mock = MockS3::start();
    mock.reply("/role", 9, 200, ROLE);
    mock.reply("/latest/", 9, 200, "role");
    let build =
        |instance_role, more| connect(&mock, BucketConfig { instance_role, ..BucketConfig::default() }, more);
    for (instance_role, more) in [(None, ""), (Some(false), ""), (Some(true), "EC2_METADATA_DISABLED=true")] {
        let bucket = build(instance_role, more);
        assert!(matches!(
            bucket.config.resolve(&bucket.environment, None),
            Err(ConfigError::NoCredentials(..))
        ));
    }

    let bucket = build(Some(true), "");
    for (status, code, fetches) in [(503, "SlowDown", 1), (403, "AccessDenied", 1), (400, "ExpiredToken", 2)]
    {
        mock.fail("PUT /b/k", 1, status, code);
        bucket.put(&path("k"), b"v").unwrap();
        assert_eq!(mock.count("/role"), fetches, "{code}");
    }
    assert_eq!(mock.find_header("PUT /b/k", "x-amz-security-token"), "t");
}

/// A home directory with profiles, and a mock of all services.
struct Account {
    home: tempfile::TempDir,
    mock: MockS3,
}

impl Account {
    fn new(sso_cache: &str) -> Self {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(home.path().join(".aws/sso/cache")).unwrap();
        let keys = "[keys]\naws_access_key_id = static\naws_secret_access_key = s";
        for (name, text) in [(".aws/config", PROFILES), (".aws/credentials", keys), (TOKEN_FILE, sso_cache)] {
            std::fs::write(home.path().join(name), text).unwrap();
        }

        let mock = MockS3::start();
        let assumed = "<R><AssumeRoleResult><Credentials><AccessKeyId>assumed</AccessKeyId>\
                       <SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken>\
                       <Expiration>2200-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleResult></R>";
        let federated = r#"{"roleCredentials": {"accessKeyId": "federated", "secretAccessKey": "s",
                            "sessionToken": "t", "expiration": 7000000000000}}"#;
        mock.reply(
            "POST /token",
            9,
            200,
            r#"{"accessToken": "new", "expiresIn": 3600, "refreshToken": "next"}"#,
        );
        mock.reply("POST /", 9, 200, assumed);
        mock.reply("GET /federation/credentials?account_id=1&role_name=r", 9, 200, federated);
        Self { home, mock }
    }

    /// Lists the bucket twice, and returns the authorization of that, or the error.
    fn authorize(&self, profile: &str) -> String {
        let mut bucket = connect(&self.mock, BucketConfig::default(), &format!("PROFILE={profile}"));
        bucket.environment.insert("HOME".to_owned(), self.home.path().display().to_string());
        match bucket.check_access(&path("")).and_then(|()| bucket.check_access(&path(""))) {
            Ok(()) => self.mock.find_header("list-type", "authorization"),
            Err(failure) => failure.message,
        }
    }
}

#[test]
fn every_kind_of_profile_gives_credentials_or_says_why_not() {
    let account = Account::new(r#"{"accessToken": "a", "expiresAt": "2200-01-01T00:00:00UTC"}"#);
    for (profile, expected) in [
        ("keys", "Credential=static/"),
        ("keys", "/eu-west-1/s3/"),
        ("process", "Credential=printed/"),
        ("sso", "Credential=federated/"),
        ("loop", "forms a loop"),
        ("mfa", "MFA code"),
        ("failing", "exit status: 3"),
        ("missing", "does not exist"),
    ] {
        let found = account.authorize(profile);
        assert!(found.contains(expected), "{profile}: {found}");
    }

    for (profile, caller) in [("role", "=static/"), ("own", "=own/"), ("chain", "=federated/")] {
        let found = account.authorize(profile);
        assert!(found.contains("Credential=assumed/"), "{profile}: {found}");
        assert!(account.mock.find_header("POST /", "authorization").contains(caller), "{profile}");
    }
    assert_eq!(account.mock.count("POST /"), 3);
    let form = "Action=AssumeRole&Version=2011-06-15&RoleArn=arn%3Aa&RoleSessionName=tepui&ExternalId=x%20y";
    assert!(account.mock.state().requests.iter().any(|request| request.body == form));
}

#[test]
fn an_expired_sso_token_is_refreshed_once_or_needs_a_login() {
    let expired = r#""accessToken": "a", "expiresAt": "2000-01-01T00:00:00Z""#;
    assert!(
        Account::new(&format!("{{{expired}}}")).authorize("sso").contains("`aws sso login --profile sso`")
    );

    let account =
        Account::new(&format!(r#"{{{expired}, "clientId": "c", "clientSecret": "s", "refreshToken": "r"}}"#));
    for _ in 0..2 {
        assert!(account.authorize("sso").contains("Credential=federated/"));
        assert_eq!(account.mock.find_header("/federation", "x-amz-sso_bearer_token"), "new");
    }
    assert_eq!(account.mock.count("/token"), 1);
    assert!(std::fs::read_to_string(account.home.path().join(TOKEN_FILE)).unwrap().contains("next"));
}

#[tokio::test]
async fn an_endpoint_must_be_trusted_and_named_by_its_certificate() {
    let mock = axum::Router::new().fallback(|_body: String| std::future::ready([("etag", "1")]));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let mut server = tokio::task::JoinSet::new();
    server.spawn(axum::serve(listener, mock).into_future());

    for (presented, trusted, is_accepted) in CASES {
        let front = TlsFront::start(presented, address).await;
        let variables = format!("ENDPOINT_URL=https://{} ACCESS_KEY_ID=i SECRET_ACCESS_KEY=s", front.address);
        let ca_file = trusted.map(certificate_path);
        let config = BucketConfig { bucket: "b".to_owned(), ca_file, ..BucketConfig::default() };
        let client = Arc::new(config).build_client(&parse_environment(&variables), None).unwrap();

        let error = client.put(&"k".into(), "v".into(), false).await.err();
        assert_eq!(error.is_none(), is_accepted, "{presented}, {trusted:?}: {error:?}");
        if let Some(error) = error {
            assert!(tepui_tls::is_certificate_error(&error));
            let message = error.explain(BucketUse::Sink);
            assert!(message.contains("`sink.ca_file`"), "{message}");
        }
    }
}
