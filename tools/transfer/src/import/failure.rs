//! Why an input could not be read. Invalid content and a failed system call have different exit codes.

use std::fmt::Display;
use std::io;

use annulus_client::Error;

use crate::files::io_error;

#[derive(Debug)]
pub enum Failure {
    /// The content or an option is invalid. The text has the position, the cause and the remedy.
    Invalid(String),
    Io(Box<Error>),
}

impl Failure {
    /// A failure to read `what`. An error that does not come from the operating system is about the content.
    pub fn read(what: impl Display, error: &io::Error) -> Self {
        match error.raw_os_error() {
            Some(_) => io_error("read", what, error).into(),
            None => Self::Invalid(error.to_string()),
        }
    }

    /// The error for the input called `name`.
    pub fn into_error(self, name: &str) -> Error {
        match self {
            Self::Invalid(why) => Error::bad_request("file", format!("{name}: {why}")),
            Self::Io(error) => *error,
        }
    }
}

impl From<String> for Failure {
    fn from(why: String) -> Self {
        Self::Invalid(why)
    }
}

impl From<&str> for Failure {
    fn from(why: &str) -> Self {
        Self::Invalid(why.to_owned())
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Io(Box::new(error))
    }
}

#[cfg(test)]
impl From<Failure> for String {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Invalid(why) => why,
            Failure::Io(error) => error.to_string(),
        }
    }
}
