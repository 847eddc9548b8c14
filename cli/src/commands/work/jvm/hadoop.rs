//! Sends the submitter's Hadoop configuration to the directory `hadoop-conf` in the sandboxes of a driver and its
//! tasks.
//!
//! As on YARN, these are the files at the top of the configuration directories, and the first of a name wins. They
//! travel as one archive, which the agents extract. Every reader of a sandbox sees them, so keys stay behind. A
//! file that stays behind causes a warning and no error, because the agents may have a configuration of their own.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Cursor, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use tepui_sdk::v1::command_info::Uri;
use zip::write::SimpleFileOptions;

use super::{Submission, path_from_env, text_file};

/// The directory in a sandbox. It exists only if there are files.
pub(crate) const SANDBOX_DIR: &str = "hadoop-conf";
/// The variables that name the directories, in the order of their precedence.
pub(crate) const DIR_VARIABLES: [&str; 2] = ["HADOOP_CONF_DIR", "YARN_CONF_DIR"];
const ARCHIVE: &str = "tepui-hadoop-conf.zip";
const MAX_FILE_BYTES: usize = 4 << 20;
const MAX_TOTAL_BYTES: usize = 16 << 20;
const MAX_DIR_ENTRIES: usize = 1000;

const DEFAULT_FILE_SYSTEM: [&str; 2] = ["fs.defaultFS", "fs.default.name"];
const KEY_EXTENSIONS: [&str; 9] =
    ["bcfks", "jceks", "jks", "key", "keystore", "keytab", "p12", "pfx", "secret"];
/// The first bytes of a keytab, a Kerberos ticket cache, a JKS and a JCEKS key store, and a file of delegation tokens.
const KEY_SIGNATURES: [&[u8]; 5] =
    [b"\x05\x02", b"\x05\x04", b"\xfe\xed\xfe\xed", b"\xce\xce\xce\xce", b"HDTS"];
/// The passwords of the key stores of Hadoop's servers, which no client reads.
const SERVER_PASSWORDS: &str = "ssl-server.xml";

/// The files for `hadoop-conf`.
#[derive(Debug, Default)]
pub(crate) struct HadoopConfig {
    files: BTreeMap<String, Vec<u8>>,
    warnings: Vec<String>,
}

/// Returns the directories that `HADOOP_CONF_DIR` and `YARN_CONF_DIR` name, in this order.
pub(crate) fn dirs_from_env() -> Vec<PathBuf> {
    DIR_VARIABLES.into_iter().filter_map(path_from_env).collect()
}

/// Has the agents extract the URI if it is the archive.
pub(super) fn mark_for_extraction(uri: &mut Uri) {
    if uri.output_file() == ARCHIVE {
        uri.extract = Some(true);
    }
}

impl HadoopConfig {
    /// Reads the files of directories.
    pub(crate) fn read(dirs: &[PathBuf]) -> Self {
        let mut config = Self::default();
        config.add_dirs(dirs);
        config
    }

    /// Adds the files of directories, following symbolic links. Hidden files, scripts and subdirectories are left out.
    pub(crate) fn add_dirs(&mut self, dirs: &[PathBuf]) {
        let mut seen = Vec::new();
        for dir in dirs {
            let resolved = dir.canonicalize().unwrap_or_else(|_| dir.clone());
            if seen.contains(&resolved) {
                continue;
            }
            seen.push(resolved);

            match list_files(dir) {
                Ok(paths) => paths.iter().for_each(|path| self.add_file(path)),
                Err(error) => self
                    .warnings
                    .push(format!("the configuration in {} is not uploaded: {error:#}", dir.display())),
            }
        }
    }

    /// Adds a file, unless one of its name is there already.
    pub(crate) fn add_file(&mut self, path: &Path) {
        if let Err(error) = self.try_add_file(path) {
            self.warnings.push(format!("{} is not uploaded: {error:#}", path.display()));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Returns a line that says what is uploaded and where it puts paths without a scheme, if there are files.
    pub(crate) fn describe(&self) -> Option<String> {
        let core = self.files.get("core-site.xml").map(|content| read_xml(content)).unwrap_or_default();
        let default = list_properties(&core).filter(|(key, _)| DEFAULT_FILE_SYSTEM.contains(key)).last();
        let paths =
            default.map(|(_, uri)| format!("; paths without a scheme are on {uri}")).unwrap_or_default();
        let count = self.files.len();
        let files = if count == 1 { "file" } else { "files" };
        (count > 0)
            .then(|| format!("sending {count} configuration {files} of this host to {SANDBOX_DIR}/{paths}"))
    }

    /// Returns what stays behind and what will not work as on YARN, for the caller to print after `warning: `.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = self.warnings.clone();
        for (name, content) in self.files.iter().filter(|(name, _)| name.ends_with(".xml")) {
            let xml = read_xml(content);
            warnings
                .extend(list_properties(&xml).filter_map(|(key, value)| check_property(name, key, value)));
            let missing = list_includes(&xml).filter(|target| !self.files.contains_key(*target));
            warnings.extend(missing.map(|target| {
                format!("{name} includes {target}, which is not uploaded; it must exist on the agents")
            }));
        }
        warnings
    }

    /// Writes the archive to `staging` and adds it to the files of a submission. Does nothing if there are no files.
    pub(crate) fn attach(&self, submission: &mut Submission, staging: &Path) -> anyhow::Result<()> {
        if self.is_empty() {
            return Ok(());
        }

        let path = staging.join(ARCHIVE);
        fs::write(&path, self.pack()?).with_context(|| format!("write {}", path.display()))?;
        submission.files.push((path, ARCHIVE.to_owned()));
        Ok(())
    }

    fn try_add_file(&mut self, path: &Path) -> anyhow::Result<()> {
        let name = path.file_name().and_then(|name| name.to_str()).context("its name is not UTF-8")?;
        if self.files.contains_key(name) {
            return Ok(());
        }
        ensure!(
            !name.contains(|character: char| character.is_control() || character == '\\'),
            "its name has a backslash or a control character"
        );
        // Opening a FIFO would block.
        ensure!(fs::metadata(path)?.is_file(), "it is not a regular file");

        let mut content = Vec::new();
        File::open(path)?.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut content)?;
        ensure!(
            !has_keys(name, &content),
            "it may hold keys or passwords, which every reader of a sandbox would see; if the application needs \
             it, pass it with --secret, or with --file if it is public"
        );
        ensure!(
            content.len() <= MAX_FILE_BYTES,
            "it is larger than {} MiB; if the application needs it, pass it with --file",
            MAX_FILE_BYTES >> 20
        );

        let total: usize = self.files.values().map(Vec::len).sum();
        ensure!(
            total + content.len() <= MAX_TOTAL_BYTES,
            "the configuration would be larger than {} MiB; move other files out of its directory",
            MAX_TOTAL_BYTES >> 20
        );
        self.files.insert(name.to_owned(), content);
        Ok(())
    }

    /// The bytes depend only on the files' names and content, so the masters store one configuration once.
    fn pack(&self) -> anyhow::Result<Vec<u8>> {
        let options = SimpleFileOptions::default()
            .compression_method(zip::CompressionMethod::Stored)
            .last_modified_time(zip::DateTime::DEFAULT)
            .unix_permissions(0o644);
        let mut archive = zip::ZipWriter::new(Cursor::new(Vec::new()));
        for (name, content) in &self.files {
            archive.start_file(format!("{SANDBOX_DIR}/{name}"), options)?;
            archive.write_all(content)?;
        }
        Ok(archive.finish()?.into_inner())
    }
}

/// Hadoop's own files come first, so that others cannot use up the size limit.
fn list_files(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries = dir.read_dir()?.take(MAX_DIR_ENTRIES + 1).collect::<Result<Vec<_>, _>>()?;
    ensure!(entries.len() <= MAX_DIR_ENTRIES, "the directory has more than {MAX_DIR_ENTRIES} entries");

    let visible = entries.iter().filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
    let mut paths: Vec<PathBuf> = visible.map(fs::DirEntry::path).filter(|path| !path.is_dir()).collect();
    // Nothing in a sandbox runs them, and hadoop-env.sh often exports credentials.
    paths.retain(|path| path.extension().is_none_or(|extension| extension != "sh" && extension != "cmd"));
    paths.sort_by_key(|path| (!path.to_string_lossy().ends_with("-site.xml"), path.clone()));
    Ok(paths)
}

fn has_keys(name: &str, content: &[u8]) -> bool {
    const PEM_MARKER: &[u8] = b"PRIVATE KEY-----";
    /// A DER sequence that begins with version 3.
    const PKCS12_VERSION: &[u8] = b"\x02\x01\x03";

    let lower = name.to_ascii_lowercase();
    let extension = lower.rsplit(['.', '-', '_']).next().unwrap_or_default();
    name == SERVER_PASSWORDS
        || KEY_EXTENSIONS.contains(&extension)
        || (extension != "xml" && ["cred", "pass", "pwd"].iter().any(|part| lower.contains(part)))
        || KEY_SIGNATURES.iter().any(|signature| content.starts_with(signature))
        || (content.starts_with(b"\x30\x82") && content.get(4..7) == Some(PKCS12_VERSION))
        || (!name.ends_with(".xml") && content.windows(PEM_MARKER.len()).any(|window| window == PEM_MARKER))
}

fn check_property(file: &str, key: &str, value: &str) -> Option<String> {
    let lower = key.to_ascii_lowercase();
    let is_secret = [
        "password",
        "secret",
        "secret.key",
        "secretaccesskey",
        "session.token",
        "private.key",
        "encryption.key",
    ]
    .iter()
    .any(|end| lower.ends_with(end))
        || lower.starts_with("fs.azure.account.key.")
        || (lower.starts_with("fs.azure.sas.") && !lower.contains(".provider."));

    if key == "hadoop.security.authentication" && value.eq_ignore_ascii_case("kerberos") {
        Some(format!(
            "{file} turns on Kerberos, but no ticket, keytab or delegation token of yours is passed on; the \
             application must log in by itself, for example with a keytab from --secret"
        ))
    } else if is_secret && !value.is_empty() && !value.starts_with("${") {
        Some(format!(
            "{file} sets {key}, which every reader of a sandbox can see; pass the value with --secret \
             NAME,env=VARIABLE and write ${{env.VARIABLE}} instead"
        ))
    } else {
        None
    }
}

/// Returns the text without its comments.
fn read_xml(content: &[u8]) -> String {
    let xml = text_file::decode(content).unwrap_or_else(|_| String::from_utf8_lossy(content).into_owned());
    let mut parts = xml.split("<!--");
    let first = parts.next().unwrap_or_default();
    let others = parts.filter_map(|part| Some(part.split_once("-->")?.1));
    std::iter::once(first).chain(others).collect()
}

/// Finds the names and values in the usual form of Hadoop's files. That is enough for warnings.
fn list_properties(xml: &str) -> impl Iterator<Item = (&str, &str)> {
    xml.split("<property").skip(1).filter_map(|property| {
        let key = find_between(property, "<name>", "</name>")?;
        Some((key, find_between(property, "<value>", "</value>")?))
    })
}

fn list_includes(xml: &str) -> impl Iterator<Item = &str> {
    xml.split("<xi:include").skip(1).filter_map(|rest| {
        let tag = rest.split('>').next()?;
        let target = find_between(tag, "href=\"", "\"").or_else(|| find_between(tag, "href='", "'"))?;
        Some(target.trim_start_matches("./"))
    })
}

fn find_between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    Some(text.split_once(start)?.1.split_once(end)?.0.trim())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn write_dir(files: &[(&str, &[u8])]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (name, content) in files {
            fs::write(dir.path().join(name), content).unwrap();
        }
        dir
    }

    fn read(dirs: &[&tempfile::TempDir]) -> HadoopConfig {
        HadoopConfig::read(&dirs.iter().map(|dir| dir.path().to_owned()).collect::<Vec<_>>())
    }

    fn names(config: &HadoopConfig) -> Vec<&str> {
        config.files.keys().map(String::as_str).collect()
    }

    #[test]
    fn the_first_file_of_a_name_wins_and_links_are_followed() {
        let second = write_dir(&[("core-site.xml", b"second"), ("yarn-site.xml", b"yarn"), (".netrc", b"")]);
        let first = write_dir(&[("core-site.xml", b"first")]);
        symlink(second.path().join("yarn-site.xml"), first.path().join("linked.xml")).unwrap();
        symlink(first.path(), first.path().join("loop")).unwrap();
        symlink("nothing", first.path().join("broken.xml")).unwrap();

        let config = read(&[&first, &second, &first]);
        assert_eq!(names(&config), ["core-site.xml", "linked.xml", "yarn-site.xml"]);
        assert_eq!(config.files["core-site.xml"], b"first");
        assert_eq!(config.files["linked.xml"], b"yarn");
        let warnings = config.warnings();
        assert!(warnings.len() == 1 && warnings[0].contains("broken.xml is not uploaded"), "{warnings:?}");
    }

    #[test]
    fn keys_stay_behind_with_a_warning() {
        let keys: [(&str, &[u8]); 7] = [
            ("ldap-conn-pass.txt", b""),
            ("etl.KEYTAB", b""),
            ("headless", b"\x05\x02\0\0"),
            ("store", b"\x30\x82\x0a\x00\x02\x01\x03"),
            ("client.pem", b"-----BEGIN RSA PRIVATE KEY-----"),
            ("http-signature-secret", b"abc"),
            ("ssl-server.xml", b""),
        ];
        let dir = write_dir(&keys);
        fs::write(dir.path().join("hadoop-env.sh"), "export KEY=hidden").unwrap();
        fs::write(dir.path().join("ca.pem"), "-----BEGIN CERTIFICATE-----").unwrap();

        let config = read(&[&dir]);
        assert_eq!(names(&config), ["ca.pem"]);
        let warnings = config.warnings().join("\n");
        for (name, _) in keys {
            assert!(warnings.contains(&format!("{name} is not uploaded: it may hold keys")), "{warnings}");
        }
    }

    #[test]
    fn kerberos_passwords_and_missing_includes_are_reported_without_their_values() {
        let xml = b"<configuration><xi:include href='./other.xml'/><xi:include href=\"sub/mounts.xml\"/>
            <!-- <property><name>old.password</name><value>hidden</value></property> -->
            <property><name>hadoop.security.authentication</name><value> Kerberos </value></property>
            <property><value>hidden</value><name>fs.s3a.secret.key</name></property>
            <property><name>ssl.password</name><value>${env.PASSWORD}</value></property></configuration>";
        let warnings = read(&[&write_dir(&[("core-site.xml", xml), ("other.xml", b"")])]).warnings();

        let expected = ["turns on Kerberos", "sets fs.s3a.secret.key", "includes sub/mounts.xml"];
        assert_eq!(warnings.len(), expected.len(), "{warnings:?}");
        for (warning, part) in warnings.iter().zip(expected) {
            assert!(warning.contains(part) && !warning.contains("hidden"), "{warning}");
        }
    }

    #[test]
    fn the_size_is_bounded_and_site_files_go_first() {
        let full = vec![b' '; MAX_FILE_BYTES];
        let dir = write_dir(&[("a", &full), ("b", &full), ("c", &full), ("d", &full), ("z-site.xml", b" ")]);
        fs::write(dir.path().join("huge"), vec![b' '; MAX_FILE_BYTES + 1]).unwrap();

        let config = read(&[&dir]);
        assert_eq!(names(&config), ["a", "b", "c", "z-site.xml"]);
        assert_eq!(config.warnings().len(), 2);
    }

    #[test]
    fn a_missing_directory_is_a_warning_and_adds_no_file() {
        let staging = write_dir(&[]);
        let config = HadoopConfig::read(&[staging.path().join("missing")]);
        assert!(config.warnings()[0].contains("missing is not uploaded"));

        let mut submission = Submission::default();
        config.attach(&mut submission, staging.path()).unwrap();
        assert!(submission.files.is_empty());
    }

    #[test]
    fn the_archive_is_reproducible_and_extracts_to_the_sandbox_directory() {
        let one = read(&[&write_dir(&[("a.xml", b"a"), ("b.xml", b"b")])]);
        let other = read(&[&write_dir(&[("b.xml", b"b")]), &write_dir(&[("a.xml", b"a")])]);
        assert_eq!(one.pack().unwrap(), other.pack().unwrap());

        let sandbox = write_dir(&[]);
        let mut submission = Submission::default();
        one.attach(&mut submission, sandbox.path()).unwrap();
        let mut archive = zip::ZipArchive::new(File::open(&submission.files[0].0).unwrap()).unwrap();
        archive.extract(sandbox.path()).unwrap();
        assert_eq!(fs::read(sandbox.path().join("hadoop-conf/b.xml")).unwrap(), b"b");

        let mut uri = Uri { output_file: Some(submission.files[0].1.clone()), ..Uri::default() };
        mark_for_extraction(&mut uri);
        assert_eq!(uri.extract, Some(true));
    }
}
