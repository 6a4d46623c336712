//! The first phase of a start. It only reads, and makes all refusals that depend on the data
//! directory. So a refused start changes no file.

use super::storage::{log_error, log_options};
use crate::earlier::{self, Conversion, ConvertError};
use crate::startup::ServerError;
use flotilla_config::ServerConfig;
use flotilla_host::data_dir::DataDir;
use flotilla_host::error::chain;
use flotilla_node::boot::{Boot, BootError, BootOptions, Identity};
use flotilla_runtime::storage::read_log;
use flotilla_state_machine::preview_states;
use flotilla_storage::disk::FileDisk;
use flotilla_storage::log::{ClosedLog, Recovered};
use flotilla_storage::store::{ClosedStore, StoreError};

/// A data directory with which the node can start. It stays locked.
pub(super) struct Inspection {
    /// `None` if the node has no cluster yet.
    pub(super) member: Option<Identity>,
    content: Content,
}

enum Content {
    NoLog,
    Current(Box<ClosedLog<FileDisk>>, Recovered),
    Release01(Box<Conversion>),
}

impl Inspection {
    pub(super) fn of(
        data_dir: &DataDir,
        config: &ServerConfig,
        options: BootOptions,
    ) -> Result<Inspection, ServerError> {
        let content = Content::read(data_dir, config)?;
        let recovered = match &content {
            Content::NoLog => Recovered::default(),
            Content::Current(_, recovered) => recovered.clone(),
            Content::Release01(conversion) => conversion.log.clone(),
        };
        let states = match &content {
            Content::Release01(conversion) => Ok(conversion.store.states()),
            _ => ClosedStore::read(&data_dir.store()).and_then(|store| preview_states(&store)),
        };
        let states = match states {
            Ok(states) => Ok(states),
            Err(StoreError::Damaged(damage)) => Err(damage),
            Err(error) => return Err(ServerError::Store(chain(&error))),
        };
        let refused =
            |reason| ServerError::Boot { path: data_dir.path().display().to_string(), reason };
        let unreadable = |error| refused(BootError::Identity(error));
        let identity = recovered.identity.clone().map(Identity::decode);
        let member = identity.transpose().map_err(unreadable)?.filter(|own| own.cluster.is_some());
        let control =
            member.as_ref().map_or(Ok(None), Identity::last_control).map_err(unreadable)?;
        Boot::new(options, recovered, data_dir.store().exists())
            .rehearse(&states)
            .map_err(refused)?;
        let has_peers = control.is_some_and(|control| control.members().count() > 1);
        if matches!(content, Content::Release01(_)) && has_peers && !config.accepts_plain_links {
            return Err(not_converted(data_dir, ConvertError::NeedsPlainLinks));
        }
        Ok(Inspection { member, content })
    }

    /// Ends the first phase: converts or marks the directory. Returns the log, unless it has to be
    /// read again.
    pub(super) fn accept(
        self,
        data_dir: &mut DataDir,
        config: &ServerConfig,
        progress: &dyn Fn(String),
    ) -> Result<Option<(ClosedLog<FileDisk>, Recovered)>, ServerError> {
        let moves_files = data_dir.has_open_conversion();
        data_dir.settle_conversion()?;
        let log = match self.content {
            Content::Current(log, recovered) if !moves_files => Some((*log, recovered)),
            Content::Current(..) | Content::NoLog => None,
            Content::Release01(conversion) => {
                convert(&conversion, data_dir, config, progress)?;
                None
            }
        };
        data_dir.prepare()?;
        Ok(log)
    }
}

impl Content {
    fn read(data_dir: &DataDir, config: &ServerConfig) -> Result<Content, ServerError> {
        if !data_dir.log().exists() {
            return Ok(Content::NoLog);
        }
        if earlier::needs_conversion(data_dir) {
            let conversion =
                Conversion::read(data_dir).map_err(|error| not_converted(data_dir, error))?;
            return Ok(Content::Release01(Box::new(conversion)));
        }
        let (log, recovered) = read_log(data_dir, log_options(&config.limits)?, &config.limits)
            .map_err(|error| log_error(data_dir, error))?;
        Ok(Content::Current(Box::new(log), recovered))
    }
}

fn convert(
    conversion: &Conversion,
    data_dir: &mut DataDir,
    config: &ServerConfig,
    progress: &dyn Fn(String),
) -> Result<(), ServerError> {
    conversion.check_room(data_dir).map_err(|error| not_converted(data_dir, error))?;
    tracing::warn!("converting the data of release 0.1 in {}", data_dir.path().display());
    let options = log_options(&config.limits)?;
    let progress = |step| progress(format!("converting the data of release 0.1: {step}"));
    let staged = data_dir.begin_conversion().map_err(ServerError::from).and_then(|staging| {
        conversion
            .stage(&staging, options, &progress)
            .map_err(|error| not_converted(data_dir, error))
    });
    if staged.is_err() {
        // If this fails too, the next start discards the files.
        let _ = data_dir.settle_conversion();
        return staged;
    }
    Ok(data_dir.commit_conversion()?)
}

fn not_converted(data_dir: &DataDir, reason: ConvertError) -> ServerError {
    ServerError::Convert { path: data_dir.path().display().to_string(), reason }
}
