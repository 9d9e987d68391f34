//! Writes to standard output and standard error.

use std::io::Write;
use std::process::ExitCode;

use crawl_api::text::single_line;

use crate::error::Error;

/// Escapes all control characters except line breaks. Without this, an object's message could control the terminal of whoever looks
/// at it. Text from objects must pass [`single_line`] before it is joined into lines.
pub(crate) fn escape_control_characters(text: &str) -> String {
    let lines: Vec<_> = text.split('\n').map(single_line).collect();
    lines.join("\n")
}

/// Writes to standard output. It is no error if a reader such as `head` has closed the pipe.
pub(crate) fn print(text: &str) -> Result<(), Error> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(Error::Output(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

pub(crate) fn print_warning(text: &str) {
    print_to_stderr(&format!("Warning: {}", single_line(text)));
}

/// Writes a line to standard error, and ignores a failure: a forwarder may outlive the reader of
/// its log, and there is nowhere else to report it.
pub(crate) fn print_to_stderr(text: &str) {
    drop(writeln!(
        std::io::stderr(),
        "{}",
        escape_control_characters(text)
    ));
}

/// Prints the error, if there is one, and returns status 1 for it.
pub(crate) fn exit_code(result: Result<(), Error>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_to_stderr(&error.to_string());
            ExitCode::FAILURE
        },
    }
}
