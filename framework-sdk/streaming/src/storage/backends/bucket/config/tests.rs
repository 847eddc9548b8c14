//! Tests of S3 settings. Clients are built only for mocks on loopback; the other tests compare strings.

use std::sync::{Arc, Mutex};

use axum::extract::Request;
use object_store::ObjectStoreExt as _;

use super::*;
use crate::testing::tls_front::{CASES, TlsFront, certificate_path};

/// Runs before any unit test of this crate gets a client, and panics if that client could leave the host.
pub(super) fn assert_loopback_only(builder: &AmazonS3Builder) {
    let get = |key| builder.get_config_value(&key);
    let is_loopback =
        |key| get(key).is_some_and(|url| Url::parse(&url).unwrap().host_str() == Some("127.0.0.1"));
    assert!(is_loopback(Key::Endpoint), "a test must use a server on loopback");
    assert!(
        get(Key::AccessKeyId).is_some() || is_loopback(Key::MetadataEndpoint),
        "a test must mock the role"
    );
    assert!(ROLE_VARIABLES.iter().all(|(_, key)| get(*key).is_none()), "a test must use no other role");
}

fn parse_environment(text: &str) -> Environment {
    let pairs = text.split_whitespace().map(|pair| pair.split_once('=').unwrap());
    pairs.map(|(name, value)| (format!("AWS_{name}"), value.to_owned())).collect()
}

#[test]
fn credentials_come_from_one_profile() {
    let text = "[other]\nid = no\ntoken = no\n[default]\n# id = no\nidle = no\n  id=a=b \r\n";
    assert_eq!(find_credential(text, "default", "id"), Some("a=b"));
    assert_eq!(find_credential(text, "default", "token"), None);
    assert_eq!(find_credential("id = a\n", "default", "id"), Some("a"));
    assert_eq!(find_credential("id = a\n", "other", "id"), None);
}

#[test]
fn the_job_file_takes_precedence_over_the_variables() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let profile = |name| format!("[{name}]\naws_access_key_id = {name}\naws_secret_access_key = s\n");
    std::fs::write(&file, profile("default") + &profile("other")).unwrap();
    let resolve = |config: &BucketConfig, variables: &str| {
        let builder = config.resolve(&parse_environment(variables)).unwrap();
        [Key::Endpoint, Key::Region, Key::AccessKeyId, Key::Token]
            .map(|key| builder.get_config_value(&key).unwrap_or_default())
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
        let resolved = BucketConfig::default().resolve(&parse_environment(&format!("{general} {invalid}")));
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

#[tokio::test]
async fn the_instance_role_reaches_another_endpoint_only_on_request() {
    const ROLE: &str =
        r#"{"AccessKeyId":"i","SecretAccessKey":"s","Token":"t","Expiration":"2200-01-01T00:00:00Z"}"#;
    let tokens = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&tokens);
    // One mock is both the metadata service and the bucket.
    let mock = axum::Router::new().fallback(move |request: Request| {
        seen.lock().unwrap().extend(request.headers().get("x-amz-security-token").cloned());
        let body = if request.uri().path().ends_with("/role") { ROLE } else { "role" };
        std::future::ready(([("etag", "1")], body))
    });
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let mut server = tokio::task::JoinSet::new();
    server.spawn(axum::serve(listener, mock).into_future());
    let build = |instance_role, more: &str| {
        let variables = format!("ENDPOINT_URL={url} EC2_METADATA_SERVICE_ENDPOINT={url} {more}");
        let config = BucketConfig { bucket: "b".to_owned(), instance_role, ..BucketConfig::default() };
        config.build_client(&parse_environment(&variables))
    };
    for (instance_role, more) in [(None, ""), (Some(false), ""), (Some(true), "EC2_METADATA_DISABLED=true")] {
        assert!(matches!(build(instance_role, more), Err(ConfigError::NoCredentials(..))));
    }
    build(Some(true), "").unwrap().store.put(&"k".into(), "v".into()).await.unwrap();
    assert_eq!(*tokens.lock().unwrap(), ["t"]);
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
        let client = config.build_client(&parse_environment(&variables)).unwrap();

        let error = client.store.put(&"k".into(), "v".into()).await.err();
        assert_eq!(error.is_none(), is_accepted, "{presented}, {trusted:?}: {error:?}");
        if let Some(error) = error {
            assert!(tepui_tls::is_certificate_error(&error));
            let message =
                crate::storage::backends::bucket::error::BucketError::Store(error).explain(BucketUse::Sink);
            assert!(message.contains("`sink.ca_file`"), "{message}");
        }
    }
}
