//! Why a command fails, and its exit code.

use flotilla_api::ErrorCode;
use flotilla_client::ClientError;
use std::process::ExitCode;

#[derive(Debug)]
pub enum CommandError {
    /// Exit code 2.
    Usage(String),
    Failed(anyhow::Error),
}

impl CommandError {
    pub fn exit_code(&self) -> ExitCode {
        let CommandError::Failed(error) = self else { return ExitCode::from(2) };
        let problem = match error.downcast_ref() {
            Some(ClientError::Refused(response)) => response.problem(),
            _ => None,
        };
        let code = problem
            .and_then(|problem| ErrorCode::ALL.iter().find(|code| code.as_str() == problem.code));
        code.map_or(ExitCode::FAILURE, |code| ExitCode::from(code.exit_code()))
    }
}

impl<E: Into<anyhow::Error>> From<E> for CommandError {
    fn from(error: E) -> CommandError {
        CommandError::Failed(error.into())
    }
}
