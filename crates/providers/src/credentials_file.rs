//! A file with the credentials of an account, usually in a mounted Secret.

use std::borrow::Cow;
use std::path::Path;
use std::sync::Arc;

use runtime_kit::reloading_file::ReloadingFile;
use runtime_kit::{ErrorClass, text_file};

use super::Error;

/// Credentials that are read again before each call, so that rotated ones are used immediately.
pub(super) struct CredentialsFile<T>(Arc<ReloadingFile<T, FileError>>);

#[derive(Debug, thiserror::Error)]
enum FileError {
    #[error(transparent)]
    Unreadable(Error),
    #[error(transparent)]
    Malformed(Error),
}

impl<T: Send + Sync + 'static> CredentialsFile<T> {
    /// Opens and parses the file. `what` and `key` appear in error messages: `what` is the kind of
    /// file, such as `token file`, and `key` is the setting in the providers file that names it.
    ///
    /// # Errors
    /// The file cannot be read, or `parse` failed.
    pub(super) fn open(
        path: &Path,
        what: &'static str,
        key: &'static str,
        parse: impl Fn(&str) -> Result<T, Error> + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        let load = {
            let path = path.to_owned();
            move || {
                let file = std::fs::read(&path).map_err(|error| {
                    let message = format!(
                        "cannot read the {what} {}: mount the Secret there, or correct {key}",
                        path.display()
                    );
                    let error = Error::new(ErrorClass::Unauthenticated, message).caused_by(error);
                    FileError::Unreadable(error)
                })?;
                let text = decode(&file).map_err(|problem| {
                    let message = format!("cannot use the {what} {}: {problem}", path.display());
                    FileError::Malformed(Error::new(ErrorClass::Unauthenticated, message))
                })?;
                parse(&text).map_err(FileError::Malformed)
            }
        };
        match ReloadingFile::open(vec![path.to_owned()], load) {
            Ok(file) => Ok(Self(file)),
            Err(FileError::Unreadable(error) | FileError::Malformed(error)) => Err(error),
        }
    }

    /// Reads the present credentials. If the file cannot be read, returns the previous ones,
    /// because the file is missing for a moment while a Secret is replaced.
    ///
    /// # Errors
    /// The file has changed and is malformed.
    pub(super) async fn read(&self) -> Result<Arc<T>, Error> {
        let reloaded = self.0.reload().await;
        match reloaded {
            Err(error) if matches!(*error, FileError::Malformed(_)) => {
                let message = error.to_string();
                Err(Error::new(ErrorClass::Unauthenticated, message).caused_by(error))
            },
            Ok(_) | Err(_) => Ok(self.0.current()),
        }
    }
}

/// Decodes the file, in which each line holds a value, except the comments and the headers of profiles that AWS allows.
fn decode(file: &[u8]) -> Result<Cow<'_, str>, text_file::Error> {
    let text = text_file::decode(file)?;
    for (line, number) in text.lines().zip(1..) {
        if !line.trim_start().starts_with(['#', ';', '[']) {
            text_file::check_value(line, number)?;
        }
    }
    Ok(text)
}
