//! Macro that embeds the Git revision and the build time in an executable. It works without Git too.
//!
//! A build script cannot do this job: its output is an input of the package's library, so every commit would rebuild
//! that library and everything that links it.

use std::path::Path;
use std::process::Command;
use std::time::UNIX_EPOCH;

use proc_macro::TokenStream;

const WORKSPACE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Expands to a `tepui::BuildInfo`. For a reproducible build, `SOURCE_DATE_EPOCH` replaces the current time.
#[proc_macro]
pub fn build_info(_input: TokenStream) -> TokenStream {
    let git_sha = run_git(&["rev-parse", "HEAD"]);
    let git_branch = run_git(&["symbolic-ref", "--quiet", "HEAD"]);
    let git_tag = run_git(&["describe", "--exact-match", "--tags"]);

    let seconds = read_build_time();
    let date = read_line(Command::new("date").args(["-u", "-d", &format!("@{seconds}"), "+%F %T"]));
    let date = date.unwrap_or_default();

    let inputs = declare_inputs();
    let expression = format!(
        "{{
            {inputs}
            ::tepui::BuildInfo {{
                git_sha: {git_sha:?},
                git_branch: {git_branch:?},
                git_tag: {git_tag:?},
                date: {date:?},
                unix_seconds: \"{seconds}\",
            }}
        }}"
    );
    expression.parse().expect("all interpolated text is escaped")
}

/// Returns unused constants, which make Cargo compile the caller again when its build information changes.
fn declare_inputs() -> String {
    let mut constants = String::from(r#"const _: Option<&str> = option_env!("SOURCE_DATE_EPOCH");"#);

    // These files change with every commit and every branch switch.
    for name in ["logs/HEAD", "HEAD"] {
        let Some(path) = run_git(&["rev-parse", "--git-path", name]) else { continue };
        let path = Path::new(WORKSPACE_DIR).join(path);
        if path.is_file() {
            constants += &format!("const _: &[u8] = include_bytes!({path:?});");
        }
    }
    constants
}

fn read_build_time() -> u64 {
    let fixed = std::env::var("SOURCE_DATE_EPOCH").ok().and_then(|text| text.parse().ok());
    fixed.unwrap_or_else(|| UNIX_EPOCH.elapsed().unwrap_or_default().as_secs())
}

fn run_git(arguments: &[&str]) -> Option<String> {
    // A source tree unpacked inside another repository must not report that repository's commit.
    if !Path::new(WORKSPACE_DIR).join(".git").exists() {
        return None;
    }
    read_line(Command::new("git").current_dir(WORKSPACE_DIR).args(arguments))
}

/// Runs a command and returns its output, if it succeeds and prints exactly one line.
fn read_line(command: &mut Command) -> Option<String> {
    let output = command.output().ok()?;
    let line = String::from_utf8(output.stdout).ok()?.trim().to_owned();
    (output.status.success() && !line.is_empty() && !line.contains('\n')).then_some(line)
}
