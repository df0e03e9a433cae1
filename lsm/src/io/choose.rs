//! Selects the I/O backend for real files: `uring` or `posix`.

use super::Disk;
use super::posix::PosixDisk;
use super::uring::UringDisk;
use crate::base::error::{Error, Result};
use crate::base::options::IoBackend;
use std::env::VarError;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The environment variable that overrides [`IoBackend::Auto`].
const BACKEND_ENV_VAR: &str = "TREERING_IO";

/// Returns the disk for `choice` and a description for logs and statistics. The description names
/// the backend and, after a fallback, the reason for it.
///
/// # Errors
/// - [`Error::InvalidOption`] if `choice` is `Auto` and the environment variable `TREERING_IO` is
///   set to anything other than `posix` or `uring`.
/// - [`Error::Io`] if io_uring was requested explicitly and is unavailable. `Auto` falls back to
///   `posix` instead.
pub fn choose(choice: IoBackend) -> Result<(Arc<dyn Disk>, String)> {
    match effective_choice(choice, std::env::var(BACKEND_ENV_VAR))? {
        IoBackend::Posix => Ok((Arc::new(PosixDisk::new()), "posix".to_owned())),
        IoBackend::Uring => match UringDisk::probe() {
            Ok(disk) => Ok((Arc::new(disk), "uring".to_owned())),
            Err(error) => Err(Error::io("probe", Path::new("io_uring"), error)),
        },
        IoBackend::Auto => Ok(match UringDisk::probe() {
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
    choice: IoBackend,
    variable: std::result::Result<String, VarError>,
) -> Result<IoBackend> {
    if choice != IoBackend::Auto {
        return Ok(choice);
    }
    let value = match variable {
        Ok(value) => value,
        Err(VarError::NotPresent) => return Ok(choice),
        Err(VarError::NotUnicode(value)) => value.to_string_lossy().into_owned(),
    };
    match value.as_str() {
        "posix" => Ok(IoBackend::Posix),
        "uring" => Ok(IoBackend::Uring),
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
        assert_eq!(effective_choice(IoBackend::Auto, set("posix")).unwrap(), IoBackend::Posix);
        assert_eq!(effective_choice(IoBackend::Auto, set("uring")).unwrap(), IoBackend::Uring);
        assert_eq!(effective_choice(IoBackend::Uring, set("posix")).unwrap(), IoBackend::Uring);
        assert_eq!(
            effective_choice(IoBackend::Auto, Err(VarError::NotPresent)).unwrap(),
            IoBackend::Auto
        );
        for invalid_value in ["", "Posix", "io_uring"] {
            let error = effective_choice(IoBackend::Auto, set(invalid_value)).unwrap_err();
            assert!(
                matches!(error, Error::InvalidOption { option: BACKEND_ENV_VAR, .. }),
                "{error}"
            );
        }
    }

    #[test]
    fn posix_backend_is_always_available() {
        let (disk, description) = choose(IoBackend::Posix).unwrap();
        assert_eq!((disk.name(), description.as_str()), ("posix", "posix"));
    }
}
