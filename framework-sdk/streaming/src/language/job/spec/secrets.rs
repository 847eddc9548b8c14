//! The Unix user and the secrets of a job's processes: the keys `user`, `secrets` and `password_secret`.
//!
//! A `password_secret` or `credentials_secret` is a file in the sandbox, which the agent provides and keeps current.

use std::io;
use std::path::{Path, PathBuf};

use tepui_proto::secret::{MAX_PER_CONTAINER, STREAM_SECRETS_DIR, parse_binding, validate_name};
use tepui_sdk::v1;
use toml::Value;

use crate::language::job::parse::section::Section;
use crate::language::job::parse::validate::read_path;
use crate::language::job::{Job, JobError, edit};

/// The directory of password secrets, relative to the working directory.
const SECRETS_DIR: &str = STREAM_SECRETS_DIR;

/// The source and the sink may each need one more.
pub(crate) const MAX_SECRETS: usize = MAX_PER_CONTAINER - 2;

pub(crate) fn read_secrets(root: &mut Section<'_>) -> Vec<String> {
    let bindings = root.texts("secrets").unwrap_or_default();
    for (index, binding) in bindings.iter().enumerate() {
        if let Err(error) = parse_binding(binding) {
            root.report(&format!("secrets[{index}]"), error.to_string());
        }
    }
    bindings
}

/// Reads `password_file` or `password_secret`, and returns the path of the password.
pub(super) fn read_password_path(section: &mut Section<'_>) -> Option<PathBuf> {
    read_secret_path(section, "password")
}

/// Reads `<stem>_file` or `<stem>_secret`, and returns the path of the value.
pub(super) fn read_secret_path(section: &mut Section<'_>, stem: &str) -> Option<PathBuf> {
    let file_key = format!("{stem}_file");
    let secret_key = format!("{stem}_secret");

    let file = section.has(&file_key).then(|| read_path(section, &file_key));
    let Some(name) = section.optional_text(&secret_key) else { return file };
    if file.is_some() {
        section.report(&secret_key, format!("cannot be combined with `{file_key}`"));
    } else if let Err(error) = validate_name(&name) {
        section.report(&secret_key, error.to_string());
    }
    Some(secret_path(&name))
}

pub(super) fn secret_path(name: &str) -> PathBuf {
    Path::new(SECRETS_DIR).join(name)
}

/// Returns the secret that a password's path stands for, if any.
pub(super) fn secret_name(path: &Path) -> Option<&str> {
    path.strip_prefix(SECRETS_DIR).ok()?.to_str()
}

/// Returns the key of `[sink]` that a password's path comes from.
pub(crate) fn sink_password_key(path: &Path) -> &'static str {
    if secret_name(path).is_some() { "sink.password_secret" } else { "sink.password_file" }
}

/// Reads a password, without a byte order mark and the final line break.
pub(crate) async fn load_password(path: &Path) -> io::Result<String> {
    let text = tokio::fs::read_to_string(path).await.map_err(|error| {
        let is_missing = secret_name(path).is_some() && error.kind() == io::ErrorKind::NotFound;
        let hint = if is_missing { "; outside a cluster, put the secret's value into that file" } else { "" };
        io::Error::new(error.kind(), format!("failed to read {}: {error}{hint}", path.display()))
    })?;
    Ok(text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']).to_owned())
}

impl Job {
    /// Returns the job with another `user`, if one is given, and with more entries in `secrets`.
    ///
    /// # Errors
    /// If the user or an entry is invalid.
    pub fn with_identity(self, user: Option<&str>, secrets: &[String]) -> Result<Self, JobError> {
        let mut changes = Vec::from_iter(user.map(|user| ("user", Value::from(user))));
        if !secrets.is_empty() {
            changes.push(("secrets", Value::from([self.secrets.as_slice(), secrets].concat())));
        }
        if changes.is_empty() {
            return Ok(self);
        }

        let job = Self::from_toml_str(&edit(&self.text, &changes)?)?;
        Ok(Self { functions: self.functions, ..job })
    }

    /// Gives the command of a driver or an executor the job's user and secrets. Idempotent.
    pub(crate) fn apply_identity(&self, command: &mut v1::CommandInfo) {
        command.user = self.user.clone().or(command.user.take());

        let mut sections = [self.source.spec().secret_paths(), self.sink.spec().secret_paths()];
        // An unchanged job file must give the same command as in earlier releases.
        if self.source.has_receivers() {
            sections.reverse();
        }
        let credentials = self.credentials_files();

        let names = sections
            .into_iter()
            .flatten()
            .chain(credentials.iter().map(PathBuf::as_path))
            .chain(self.list_registry_files().into_iter().map(|(_, path)| path))
            .chain(self.list_table_files().into_iter().map(|(_, path)| path))
            .filter_map(secret_name);
        let passwords = names.map(|name| format!("{name},file={SECRETS_DIR}/{name}"));

        for variable in self.secrets.iter().cloned().chain(passwords).flat_map(|text| parse_binding(&text)) {
            let variables = &mut command.environment.get_or_insert_default().variables;
            if !variables.contains(&variable) {
                variables.push(variable);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tools::submit::driver_spec;

    fn parse(sink: &str) -> Result<Job, JobError> {
        Job::from_toml_str(&format!(
            "name = 'a'\n[source]\nkind = 'kafka'\nbrokers = 'b:1'\ntopic = 't'\nuser = 'u'\n\
             password_secret = 'in'\ncolumns = [{{ name = 'k' }}]\n[checkpoint]\npath = '/state'\n[sink]\n{sink}"
        ))
    }

    #[test]
    fn the_driver_gets_the_user_and_every_secret_once() {
        let plain =
            parse("kind = 'postgres'\nurl = 'postgres://u@h/d'\ntable = 't'\npassword_secret = 'out'")
                .unwrap();
        let job = plain.with_base(Path::new("/base")).unwrap();
        let job = job.with_identity(Some("etl"), &["api-key".to_owned()]).unwrap();
        assert_eq!(job.topology_hash(), plain.topology_hash());
        let mut command = driver_spec(&job).unwrap().command.unwrap();
        assert_eq!(command.user(), "etl");
        job.apply_identity(&mut command);
        let variables = command.environment.unwrap().variables;
        let names: Vec<_> = variables.iter().map(|variable| variable.name()).collect();
        let files = ["in", "out"].map(|name| format!("TEPUI_SECRET_FILE:.tepui-secrets/{name}"));
        assert_eq!(names, ["TEPUI_JOB", "TEPUI_ELASTIC", "API_KEY", &files[0], &files[1]]);
    }

    #[test]
    fn the_credentials_of_each_bucket_may_be_a_secret() {
        let text = "name = 'a'\ncheckpoint = { path = 's3://c', credentials_secret = 'c' }\n\
                    sink = { kind = 'files', path = 's3://b', credentials_secret = 'b' }\n[source]\n\
                    kind = 'files'\npath = 's3://a'\ncredentials_secret = 'a'\ncolumns = [{ name = 'k' }]";
        let job = Job::from_toml_str(text).unwrap();
        assert_eq!(job.paths().count(), 0);

        let mut command = v1::CommandInfo::default();
        job.apply_identity(&mut command);
        let variables = command.environment.unwrap().variables;
        let names: Vec<_> = variables.iter().map(|variable| variable.name()).collect();
        assert_eq!(names, ["a", "b", "c"].map(|name| format!("TEPUI_SECRET_FILE:.tepui-secrets/{name}")));
    }

    #[test]
    fn the_token_certificate_and_key_of_a_receiver_may_be_secrets() {
        let text = "name = 'a'\ncheckpoint.path = '/c'\nsink.kind = 'stdout'\n[source]\nkind = 'http'\nwal = '/w'\n\
                    listen = '127.0.0.1:0'\ncolumns = [{ name = 'k' }]\ntls_cert_secret = 'c'\ntls_key_secret = 'k'";
        let open = Job::from_toml_str(text).unwrap();
        let job = Job::from_toml_str(&format!("{text}\ntoken_secret = 't'")).unwrap();
        let warns = |job: &Job| job.source.receiver().is_some_and(|r| r.access_warning().is_some());
        assert!(warns(&open) && !warns(&job));

        let variables = driver_spec(&job).unwrap().command.unwrap().environment.unwrap().variables;
        let names: Vec<_> = variables
            .iter()
            .filter(|variable| variable.secret.is_some())
            .map(|variable| variable.name())
            .collect();
        assert_eq!(names, ["t", "c", "k"].map(|name| format!("TEPUI_SECRET_FILE:.tepui-secrets/{name}")));
    }

    #[test]
    fn the_headers_of_a_webhook_are_checked_and_may_be_secrets() {
        let parse_headers = |keys: &str| parse(&format!("kind = 'webhook'\nurl = 'http://u@h'\n{keys}"));
        let job = parse_headers("header_secrets = { X-Key = 'key', X-Again = 'key' }").unwrap();
        let variables = driver_spec(&job).unwrap().command.unwrap().environment.unwrap().variables;
        let names: Vec<_> = variables
            .iter()
            .filter(|variable| variable.secret.is_some())
            .map(|variable| variable.name())
            .collect();
        assert_eq!(names, ["in", "key"].map(|name| format!("TEPUI_SECRET_FILE:.tepui-secrets/{name}")));

        for (keys, expected) in [
            ("headers.'X Y' = 'hunter2'", "sink.headers.X Y: is not a valid header name"),
            ("headers.X = \"hunter2\\r\\nY: b\"", "sink.headers.X: a header's value must be one line"),
            ("headers.X = 'hunter2é'", "printable ASCII"),
            ("headers.X = 2", "sink.headers.X: expected a string"),
            ("headers.HOST = 'hunter2'", "sink.headers.HOST: Tepui controls this header"),
            ("header_secrets.Idempotency-Key = 'a'", "Tepui controls this header"),
            ("headers.x = 'hunter2'\nheader_secrets.X = 'a'", "sink.header_secrets.X: is set twice"),
            ("headers.Authorization = 'Bearer hunter2'", "name one in `sink.header_secrets`"),
            ("headers.X-Api-Key = 'hunter2'", "name one in `sink.header_secrets`"),
            ("headers.PRIVATE-TOKEN = 'hunter2'", "name one in `sink.header_secrets`"),
            ("headers.Cookie = 'hunter2'", "name one in `sink.header_secrets`"),
            ("header_secrets.X = 'Bearer hunter2'", "sink.header_secrets.X: "),
            ("header_secrets.Authorization = 'a'", "sink.url: its user would be a second"),
        ] {
            let error = parse_headers(keys).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn the_url_of_a_webhook_may_be_a_secret() {
        let job = parse("kind = 'webhook'\nurl_secret = 'hook'").unwrap();
        assert!(job.steps().iter().any(|step| step.text.contains("POST to the URL in `hook`")));

        let variables = driver_spec(&job).unwrap().command.unwrap().environment.unwrap().variables;
        assert_eq!(variables.last().unwrap().name(), "TEPUI_SECRET_FILE:.tepui-secrets/hook");
    }

    #[test]
    fn errors_and_plans_show_no_password() {
        for (sink, expected) in [
            ("kind = 'webhook'", "sink.url: missing"),
            ("kind = 'webhook'\nurl_secret = 'https://h/hunter2'", "sink.url_secret: "),
            ("kind = 'webhook'\nurl_secret = 'a'\nurl = 'http://h/hunter2'", "sink.url: cannot be combined"),
            ("kind = 'webhook'\nurl_secret = 'a'\npassword_secret = 'b'", "put that into the URL"),
            ("kind = 'webhook'\nurl = 'http://u:hunter2@h", "line 13"),
            ("kind = 'webhook'\nurl = http://u:hunter2@h", "line 13"),
            ("kind = 'files'\npath = 'ftp://u:hunter2@h/d'", "sink.path"),
            ("kind = 'postgres://u:hunter2@h/d'", "sink.kind"),
            ("kind = 'postgres'\ntable = 't'\nurl = 'host=h password=a hunter2=b'", "sink.url"),
            ("kind = 'webhook'\nurl = 'http://u:hunter2@h'\npassword_secret = 'p'", "sink.url"),
            ("kind = 'webhook'\nurl = 'http://u@h'\npassword_secret = 'hunter2!'", "sink.password_secret"),
        ] {
            let error = parse(sink).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
        for sink in ["kind = 'webhook'\nurl = 'http", "kind = 'postgres'\ntable = 't'\nurl = 'postgres"] {
            let steps = parse(&format!("{sink}://u:hunter2@h/d'")).unwrap().steps();
            assert!(steps.iter().all(|step| !step.text.contains("hunter2")));
        }
    }
}
