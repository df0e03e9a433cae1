//! Selects the I/O backend for real files: `uring` or `posix`.

use super::Disk;
use super::posix::PosixDisk;
use super::uring::UringDisk;
use crate::base::error::{Error, Result};
use crate::base::options::IoChoice;
use std::env::VarError;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The environment variable that overrides [`IoChoice::Auto`].
const BACKEND_ENV_VAR: &str = "TREERING_IO";

/// Returns the disk for `choice` and a description for logs and statistics. The description names
/// the backend and, after a fallback, the reason for it.
///
/// # Errors
/// - [`Error::InvalidOption`] if `choice` is `Auto` and the environment variable `TREERING_IO` is
///   set to anything other than `posix` or `uring`.
/// - [`Error::Io`] if io_uring was requested explicitly and is unavailable. `Auto` falls back to
///   `posix` instead.
pub fn choose(choice: IoChoice) -> Result<(Arc<dyn Disk>, String)> {
    match effective_choice(choice, std::env::var(BACKEND_ENV_VAR))? {
        IoChoice::Posix => Ok((Arc::new(PosixDisk::new()), "posix".to_owned())),
        IoChoice::Uring => match UringDisk::probe() {
            Ok(disk) => Ok((Arc::new(disk), "uring".to_owned())),
            Err(error) => Err(Error::io("probe", Path::new("io_uring"), error)),
        },
        IoChoice::Auto => Ok(match UringDisk::probe() {
            Ok(disk) => (Arc::new(disk), "uring".to_owned()),
            Err(error) => {
                let description = format!("posix: io_uring refused ({})", errno_name(&error));
                (Arc::new(PosixDisk::new()), description)
            }
        }),
    }
}

/// Applies the environment override to `choice`.
fn effective_choice(
    choice: IoChoice,
    variable: std::result::Result<String, VarError>,
) -> Result<IoChoice> {
    if choice != IoChoice::Auto {
        return Ok(choice);
    }
    let value = match variable {
        Ok(value) => value,
        Err(VarError::NotPresent) => return Ok(choice),
        Err(VarError::NotUnicode(value)) => value.to_string_lossy().into_owned(),
    };
    match value.as_str() {
        "posix" => Ok(IoChoice::Posix),
        "uring" => Ok(IoChoice::Uring),
        _ => Err(Error::invalid_option(
            BACKEND_ENV_VAR,
            format!("the environment variable is set to {value:?}; use \"posix\" or \"uring\""),
        )),
    }
}

/// Returns the symbolic name of a common io_uring setup error, or the message of any other error.
fn errno_name(error: &io::Error) -> String {
    match error.raw_os_error() {
        Some(libc::EPERM) => "EPERM".to_owned(),
        Some(libc::EACCES) => "EACCES".to_owned(),
        Some(libc::ENOSYS) => "ENOSYS".to_owned(),
        Some(libc::ENOMEM) => "ENOMEM".to_owned(),
        Some(libc::EINVAL) => "EINVAL".to_owned(),
        Some(libc::EMFILE) => "EMFILE".to_owned(),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_var_overrides_only_auto_and_rejects_invalid_values() {
        let set = |value: &str| Ok(value.to_owned());
        assert_eq!(effective_choice(IoChoice::Auto, set("posix")).unwrap(), IoChoice::Posix);
        assert_eq!(effective_choice(IoChoice::Auto, set("uring")).unwrap(), IoChoice::Uring);
        assert_eq!(effective_choice(IoChoice::Uring, set("posix")).unwrap(), IoChoice::Uring);
        assert_eq!(
            effective_choice(IoChoice::Auto, Err(VarError::NotPresent)).unwrap(),
            IoChoice::Auto
        );
        for wrong in ["", "Posix", "io_uring"] {
            let error = effective_choice(IoChoice::Auto, set(wrong)).unwrap_err();
            assert!(
                matches!(error, Error::InvalidOption { option: BACKEND_ENV_VAR, .. }),
                "{error}"
            );
        }
    }

    #[test]
    fn posix_backend_is_always_available() {
        let (disk, description) = choose(IoChoice::Posix).unwrap();
        assert_eq!((disk.name(), description.as_str()), ("posix", "posix"));
    }
}
