//! Tests of the client file and of context selection.

use std::os::unix::fs::PermissionsExt;

use tepui_tls::{CA_LIFETIME, Ca, unix_now};

use super::*;

/// A home directory whose client file has the current context `a`, `b`, and two contexts for one cluster.
struct Home {
    dir: tempfile::TempDir,
    path: PathBuf,
    file: ClientFile,
}

impl Home {
    fn new() -> Self {
        let mut file = ClientFile { current: Some("a".into()), ..ClientFile::default() };
        for (name, master) in [("a", "a:1"), ("b", "b:1"), ("c.admin", "c:1"), ("c.reader", "c:1")] {
            let ca = Ca::generate(unix_now(), CA_LIFETIME).unwrap();
            let token = JoinToken::generate(ca.pin()).encode();
            file.contexts
                .insert(name.into(), ClientContext::new(vec![master.into()], ca.certificate(), token));
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(".config/tepui/client.toml");
        file.write(&path).unwrap();
        Self { dir, path, file }
    }

    /// Describes the selection as "masters, owner of the token, owner of the CA".
    fn select(&self, masters: Option<&str>, context: Option<&str>, variables: &[(&str, &str)]) -> String {
        let variable = |name: &str| match name {
            "HOME" => Some(self.dir.path().display().to_string()),
            _ => variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned()),
        };
        let owner = |text: Option<&str>| {
            let owns =
                |context: &ClientContext| text == Some(&context.token) || text == Some(&context.ca_cert);
            self.file.contexts.iter().find(|(_, context)| owns(context)).map_or("-", |(name, _)| name)
        };
        let selector = ContextSelector { masters, context, client_file: None };
        match selector.select(&variable, true) {
            Ok(config) => {
                assert_eq!(config.is_tls(), config.token().or(config.ca_cert()).is_some());
                format!("{} {} {}", config.masters.join(","), owner(config.token()), owner(config.ca_cert()))
            }
            Err(error) => error.to_string(),
        }
    }
}

#[test]
fn the_default_file_applies_only_to_the_masters_that_it_lists() {
    let home = Home::new();
    assert_eq!(home.select(None, None, &[]), "a:1 a a");
    assert_eq!(home.select(Some("b:1,b:2"), None, &[]), "b:1,b:2 b b");
    assert_eq!(home.select(Some("x:1"), None, &[]), "x:1 - -");
    assert_eq!(home.select(None, None, &[("TEPUI_MASTERS", "x:1")]), "x:1 - -");
    assert_eq!(home.select(Some("a:1"), Some("none"), &[]), "a:1 - -");
    assert!(home.select(Some("c:1"), None, &[]).contains("choose one with --context"));
    std::fs::write(&home.path, "[").unwrap();
    assert_eq!(home.select(Some("x:1"), None, &[]), "x:1 - -");
    assert!(home.select(None, None, &[]).starts_with("invalid client file"));
}

#[test]
fn flags_override_variables_and_a_token_never_gets_the_ca_of_another_context() {
    let home = Home::new();
    let token = ("TEPUI_TOKEN", home.file.contexts["b"].token.as_str());
    assert_eq!(home.select(None, None, &[token]), "a:1 b -");
    assert_eq!(home.select(None, Some("a"), &[token, ("TEPUI_MASTERS", "x:1")]), "a:1 a a");
    assert_eq!(home.select(Some("x:1"), None, &[("TEPUI_CONTEXT", "b")]), "x:1 b b");
    assert_eq!(
        home.select(Some("a:1"), None, &[("TEPUI_CA_CERT", &home.file.contexts["b"].ca_cert)]),
        "a:1 - b"
    );
    assert!(home.select(None, Some("z"), &[]).contains("no context \"z\""));
}

#[test]
fn a_task_reads_only_a_file_that_it_names() {
    let (home, task) = (Home::new(), ("TEPUI_CONTAINER_ID", "1"));
    assert_eq!(home.select(Some("a:1"), None, &[task]), "a:1 - -");
    assert!(home.select(None, Some("a"), &[task]).starts_with("a task has no default client file"));
    assert_eq!(
        home.select(None, None, &[task, ("TEPUI_CLIENT_FILE", home.path.to_str().unwrap())]),
        "a:1 a a"
    );
}

#[test]
fn the_file_is_private_and_survives_a_windows_editor() {
    let home = Home::new();
    assert_eq!(std::fs::metadata(&home.path).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(ClientFile::read(&home.path).unwrap(), home.file);
    let text = std::fs::read_to_string(&home.path).unwrap();
    std::fs::write(&home.path, format!("\u{feff}{}", text.replace('\n', " \r\n"))).unwrap();
    assert_eq!(ClientConfig::from_file(&home.path).unwrap().token().unwrap(), home.file.contexts["a"].token);
}

#[test]
fn errors_and_debug_output_hide_the_token() {
    let home = Home::new();
    let token = &home.file.contexts["a"].token;
    let secret = JoinToken::parse(token).unwrap().secret;
    assert!(!format!("{:?} {:?}", home.file, ClientConfig::from_file(&home.path)).contains(&secret));
    for (text, expected) in [
        (token.clone(), "tepui context add"),
        (format!("[contexts.a]\ntoken = {token}"), "line 2"),
        (format!("[contexts.a]\nmasters = {token:?}"), "a list of"),
        (format!("token = {token:?}"), "at \"token\""),
    ] {
        std::fs::write(&home.path, text).unwrap();
        let error = home.select(None, None, &[]);
        assert!(error.contains(expected) && !error.contains(&secret), "{error}");
    }
}
