//! What lets the container image stand in for that of Redis (docs/guides/redis-image.md).
//!
//! The image has links to the binary with the names of Redis' programs. Its entry point is the
//! binary too, so such a name can also be the first argument.

pub(crate) mod directory;
mod health_check;
mod redis_cli;
pub(crate) mod redis_server;

use bytes::Bytes;
use flotilla_api::redis::split_words;
use flotilla_console::CommandError;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Only the image sets it, to the working directory of Redis' image.
const DIRECTORY_VARIABLE: &str = "FLOTILLA_REDIS_DIR";
pub(crate) const VARIABLES: [&str; 2] = [DIRECTORY_VARIABLE, redis_server::SETUP_VARIABLE];

type Program = fn(&[OsString]) -> Result<ExitCode, CommandError>;

/// `None` outside of the image.
pub(crate) fn redis_directory() -> Option<PathBuf> {
    std::env::var_os(DIRECTORY_VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// Runs the program that the command line names. `None` if that is `flotilla` itself.
pub(crate) fn run_other_program() -> Option<Result<ExitCode, CommandError>> {
    let words = Vec::from_iter(std::env::args_os());
    let (program, arguments) = choose(&words, redis_directory().is_some())?;
    Some(program(arguments))
}

fn choose(words: &[OsString], is_in_image: bool) -> Option<(Program, &[OsString])> {
    for (at, word) in words.iter().enumerate().take(2) {
        if let Some(program) = program_named(word) {
            return Some((program, &words[at + 1..]));
        }
    }
    let first = Path::new(words.get(1).filter(|_| is_in_image)?);
    let program: Program = match first.to_str()? {
        "--help" | "--version" => return None,
        "health-check" => health_check::run,
        // As in Redis' image.
        word if word.starts_with("--") || first.extension().is_some_and(|end| end == "conf") => {
            redis_server::run
        }
        _ if matches!(first.file_name()?.to_str()?, "sh" | "bash" | "ash") => refuse_shell,
        _ => return None,
    };
    Some((program, &words[1..]))
}

fn program_named(path: &OsStr) -> Option<Program> {
    match Path::new(path).file_name()?.to_str()? {
        "redis-server" | "valkey-server" => Some(redis_server::run),
        "redis-cli" | "valkey-cli" => Some(redis_cli::run),
        _ => None,
    }
}

/// Splits a line without its end into words, with the quotes of Redis. `None` if one is open.
fn split_line(line: &[u8]) -> Option<Vec<Bytes>> {
    split_words(&[line, b"\n"].concat())
}

/// The error does not quote the script, which often has a password.
fn refuse_shell(_: &[OsString]) -> Result<ExitCode, CommandError> {
    Err(CommandError::Usage(
        "this image has no shell: give the command as a list, such as [\"redis-server\", \
         \"--requirepass\", \"${REDIS_PASSWORD}\"], where Compose replaces the variable"
            .to_owned(),
    ))
}
