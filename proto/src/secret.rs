//! Secret references: the syntax of names and of `--secret`, and the places in a task that can hold a secret.

use std::path::{Component, Path};

use crate::v1;
use crate::v1::environment::{Variable, variable};

/// Maximum size of a secret's value.
pub const MAX_VALUE_BYTES: usize = 64 << 10;
/// Maximum number of secrets in one container.
pub const MAX_PER_CONTAINER: usize = 64;
/// A secret variable whose name is this prefix and a path is delivered as a file at that path. Unlike a volume, it
/// needs no `ContainerInfo`, which a driver cannot have.
pub const FILE_PREFIX: &str = "TEPUI_SECRET_FILE:";
/// The directory in which the processes of a stream have the secrets of its connectors, each under its name. The agent
/// keeps these files current.
pub const STREAM_SECRETS_DIR: &str = ".tepui-secrets";
/// The variable with the credentials for pulling a task's image. The agent does not pass it to the container.
pub const REGISTRY_AUTH_VARIABLE: &str = "TEPUI_REGISTRY_AUTH";
const MAX_NAME_BYTES: usize = 128;

/// An invalid name or binding. The messages do not quote the input, which may be a value that was given by mistake.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SecretSyntaxError {
    /// An invalid name of a secret.
    #[error(
        "a secret's name has 1 to {MAX_NAME_BYTES} letters, digits, `-`, `_` and `.`, and no leading `.`"
    )]
    Name,
    /// An unknown form of binding.
    #[error("expected NAME, NAME,env=VARIABLE or NAME,file=PATH")]
    Binding,
    /// An invalid name of a variable.
    #[error(
        "a variable's name has only letters, digits and `_`, and no leading digit; use NAME,env=VARIABLE"
    )]
    Variable,
    /// An invalid path of a file.
    #[error("the file of a secret needs a relative path without `..`")]
    Path,
}

/// Validates the name of a secret.
///
/// # Errors
/// The name is invalid.
pub fn validate_name(name: &str) -> Result<(), SecretSyntaxError> {
    let is_valid = (1..=MAX_NAME_BYTES).contains(&name.len())
        && !name.starts_with('.')
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    is_valid.then_some(()).ok_or(SecretSyntaxError::Name)
}

/// Returns whether `path` names a file and has no `..`.
pub fn is_file_path(path: &str) -> bool {
    let has_parent = Path::new(path).components().any(|part| part == Component::ParentDir);
    Path::new(path).file_name().is_some() && !has_parent && !path.contains('\0')
}

/// Parses `NAME`, `NAME,env=VARIABLE` or `NAME,file=PATH` into a variable that references the secret. The first form
/// sets the variable `DB_PASSWORD` for the name `db-password`.
///
/// # Errors
/// The text has another form, or one of its parts is invalid.
pub fn parse_binding(text: &str) -> Result<Variable, SecretSyntaxError> {
    let default = text.to_ascii_uppercase().replace(['-', '.'], "_");
    let (name, target) = match text.split_once(',') {
        Some((name, target)) => (name, target.split_once('=')),
        None if text.contains('=') => return Err(SecretSyntaxError::Binding),
        None => (text, Some(("env", default.as_str()))),
    };
    validate_name(name)?;

    let is_variable = |name: &str| {
        name.starts_with(|first: char| !first.is_ascii_digit())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    };
    let variable = match target {
        Some(("env", variable)) if is_variable(variable) => variable.to_owned(),
        Some(("env", _)) => return Err(SecretSyntaxError::Variable),
        Some(("file", path)) if is_file_path(path) && !path.starts_with('/') => {
            format!("{FILE_PREFIX}{path}")
        }
        Some(("file", _)) => return Err(SecretSyntaxError::Path),
        _ => return Err(SecretSyntaxError::Binding),
    };

    let secret = v1::Secret {
        r#type: Some(v1::secret::Type::Reference.into()),
        reference: Some(v1::secret::Reference { name: Some(name.to_owned()), key: None }),
        value: None,
    };
    Ok(Variable {
        name: Some(variable),
        r#type: Some(variable::Type::Secret.into()),
        value: None,
        secret: Some(secret),
    })
}

/// Returns whether the source of a volume is a secret.
pub fn is_secret_volume(volume: &v1::Volume) -> bool {
    volume.source.as_ref().is_some_and(|source| source.r#type() == v1::volume::source::Type::Secret)
}

/// Returns the names of the secrets that the variables, volumes and images of a task and of its executor reference.
pub fn referenced_names(task: &v1::TaskInfo) -> impl Iterator<Item = &str> {
    let commands = task.command.iter().chain(task.executor.iter().flat_map(|executor| &executor.command));
    let variables = commands.flat_map(|command| &command.environment).flat_map(|all| &all.variables);

    let containers =
        task.container.iter().chain(task.executor.iter().flat_map(|executor| &executor.container));
    let images = containers.clone().filter_map(|container| container.mesos.as_ref()?.image.as_ref());
    let logins = images.filter_map(|image| image.docker.as_ref()?.config.as_ref());
    let sources = containers.flat_map(|container| &container.volumes).flat_map(|volume| &volume.source);

    let secrets =
        variables.flat_map(|variable| &variable.secret).chain(sources.flat_map(|source| &source.secret));
    secrets.chain(logins).filter_map(|secret| Some(secret.reference.as_ref()?.name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bindings_name_a_variable_or_a_file() {
        for (text, expected) in [
            ("db-password", Ok("DB_PASSWORD")),
            ("db,env=PGPASSWORD", Ok("PGPASSWORD")),
            ("db,file=./keys/a=b", Ok("TEPUI_SECRET_FILE:./keys/a=b")),
            ("", Err(SecretSyntaxError::Name)),
            ("etl/db", Err(SecretSyntaxError::Name)),
            ("db=hunter2", Err(SecretSyntaxError::Binding)),
            ("db,path=a", Err(SecretSyntaxError::Binding)),
            ("2fa", Err(SecretSyntaxError::Variable)),
            ("db,env=", Err(SecretSyntaxError::Variable)),
            ("db,file=/a", Err(SecretSyntaxError::Path)),
            ("db,file=a/../b", Err(SecretSyntaxError::Path)),
            ("db,file=.", Err(SecretSyntaxError::Path)),
        ] {
            let found = parse_binding(text).map(|variable| variable.name().to_owned());
            assert_eq!(found, expected.map(str::to_owned), "{text}");
        }
    }
}
