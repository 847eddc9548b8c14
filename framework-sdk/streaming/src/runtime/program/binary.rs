//! Distribution of a user program: agents fetch it into the driver and executor sandboxes and verify its checksum.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;

use anyhow::Context;
use sha2::{Digest, Sha256};
use tepui_proto::artifact::URI_PREFIX;
use tepui_sdk::v1;

use crate::language::job::{Job, JobArtifact};
use crate::runtime::environment;

pub(crate) const PROGRAM_FILE: &str = "program";
/// Prefix of the URI fragment with the checksum that agents verify.
const DIGEST_PREFIX: &str = "#sha256=";

/// Returns the URI of the running program with its checksum, so that the build that validates a job also runs it. A URI
/// that already has a checksum is kept: it may point to a build for another platform.
pub(crate) fn program_uri(given: Option<&str>) -> anyhow::Result<String> {
    let executable = std::env::current_exe().context("locate the running executable")?;
    let address = given.map_or_else(|| format!("file://{}", executable.display()), str::to_owned);
    if has_checksum(&address) {
        return Ok(address);
    }

    let digest = hash_file(&executable).with_context(|| format!("read {}", executable.display()))?;
    Ok(format!("{address}{DIGEST_PREFIX}{digest}"))
}

/// Returns the SHA-256 of a file, in hexadecimal.
fn hash_file(path: &Path) -> io::Result<String> {
    let mut reader = BufReader::new(File::open(path)?);
    let mut digest = Sha256::new();
    loop {
        let chunk = reader.fill_buf()?;
        if chunk.is_empty() {
            return Ok(hex::encode(digest.finalize()));
        }

        let length = chunk.len();
        digest.update(chunk);
        reader.consume(length);
    }
}

fn has_checksum(uri: &str) -> bool {
    uri.contains(DIGEST_PREFIX) || uri.starts_with(URI_PREFIX)
}

/// Changes `command` to fetch the job's files, and to run its program, if it has one, instead of the agent's
/// executable.
pub(crate) fn attach_program(job: &Job, mut command: v1::CommandInfo) -> v1::CommandInfo {
    job.apply_identity(&mut command);
    command.uris.extend(job.artifacts.iter().map(JobArtifact::to_uri));

    let Some(address) = &job.binary else { return command };
    command.uris.push(v1::command_info::Uri {
        value: Some(address.clone()),
        executable: Some(true),
        extract: Some(false),
        // Without a checksum the content may change, so it must not be cached.
        cache: Some(has_checksum(address)),
        output_file: Some(PROGRAM_FILE.to_owned()),
    });

    // The command's variable overrides the agent's variable of the same name.
    environment::set(&mut command, "TEPUI_BIN", format!("./{PROGRAM_FILE}"));
    command
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tools::submit::driver_spec;

    const JOB: &str = "name = 'a'\n[source]\nkind = 'generator'\n[sink]\nkind = 'files'\npath = '/out'\n\
                       [checkpoint]\npath = '/state'\n";

    #[test]
    fn the_address_has_the_checksum_of_this_program() {
        let (own, given) = (program_uri(None).unwrap(), program_uri(Some("http://h/words")).unwrap());
        let digest = own.split_once(DIGEST_PREFIX).unwrap().1;
        assert!(own.starts_with("file:///") && digest.len() == 64, "{own}");
        assert_eq!(given, format!("http://h/words{DIGEST_PREFIX}{digest}"));
        assert_eq!(program_uri(Some(&given)).unwrap(), given);
    }

    #[test]
    fn a_driver_runs_the_program_of_its_job() {
        let command = |text: &str| driver_spec(&Job::from_toml_str(text).unwrap()).unwrap().command.unwrap();
        let (plain, own) =
            (command(JOB), command(&format!("binary = 'http://h/words{DIGEST_PREFIX}0'\n{JOB}")));
        assert!(plain.uris.is_empty());
        assert_eq!(plain.value, own.value);
        let uri = &own.uris[0];
        assert_eq!((uri.value(), uri.output_file()), ("http://h/words#sha256=0", "program"));
        assert!(uri.executable() && uri.cache() && !uri.extract());
        let variables = own.environment.unwrap().variables;
        assert!(
            variables
                .iter()
                .any(|variable| (variable.name(), variable.value()) == ("TEPUI_BIN", "./program"))
        );
        let error = Job::from_toml_str(&format!("binary = './words'\n{JOB}")).unwrap_err();
        assert!(error.to_string().starts_with("binary: "), "{error}");
    }
}
