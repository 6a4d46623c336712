//! Chooses the form in which commands commit, and what follows if that fails.

use crate::error::BatchError;
use flotilla_protocol::session::KEPT_BYTES_MAX;

/// A shard may refuse further edits of a transaction one by one, depending on their values.
pub(super) const EDITS_MAX: usize = 32;
/// Joined reads are divided if their keys keep changing, because together they would need locks.
/// Up to this many keys stay together if one of the reads may need locks anyway.
const LOCKED_READS_MAX: usize = 256;
/// A larger command or `MULTI` stays a transaction even if its keys are busy.
const SMALL_OPERATIONS_MAX: usize = 64;
const SMALL_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// The operations without further terms. One get or write needs no transaction. Only a single
    /// get can wait until there is memory for its value.
    Plain { waits_for_space: bool },
    /// With `is_try`, it fails instead of waiting for busy keys. With `value_bytes_max`, it fails
    /// instead of returning more.
    Transaction { is_try: bool, value_bytes_max: Option<u32> },
    /// A transaction that may contain `MSETNX`, and may reach the size limit of a command.
    FullTransaction,
    /// With `has_lost`, a try has met busy keys. With `has_units`, watches see the write of each
    /// part, and all replies survive a failover.
    Call { has_lost: bool, has_units: bool },
    /// The caller runs fewer commands at a time.
    Divide,
    /// The caller gets the last error.
    Fail,
}

/// Where the commands come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// The only command that has arrived.
    LoneCommand,
    /// A command on strings that cannot join a pipeline.
    LargeCommand,
    /// The only command or `MULTI` of a step. It may wait for any space.
    WholeStep,
    /// A part of a step, with so many bytes for its replies. Only this source can divide its work.
    Lane { space: u32 },
    /// A `MULTI` that cannot join a pipeline: it is large, follows `WATCH`, or has an `MSETNX` or a
    /// command of the connection.
    LoneMulti,
}

/// The most demanding of the commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Content {
    /// Operations on strings, which need no earlier read.
    Plans,
    SetIfAbsent,
    NeedsExecutor,
}

/// The facts that decide the form. Those that cannot matter keep the values of [`Work::new`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Work {
    pub(super) source: Source,
    pub(super) content: Content,
    pub(super) writes: bool,
    /// Whether it has several parts, which the client has not asked to run at one moment.
    pub(super) is_joined: bool,
    /// Whether a part is a transaction by itself.
    pub(super) has_transaction: bool,
    /// Whether it has one part, whose writes watches need not see one by one.
    pub(super) is_one_unit: bool,
    pub(super) has_gets: bool,
    /// Whether one shard gets more than [`EDITS_MAX`].
    pub(super) has_many_edits: bool,
    pub(super) spans_shards: bool,
    /// Whether a key is known to be busy.
    pub(super) has_home: bool,
    pub(super) operations: usize,
    pub(super) bytes: usize,
}

/// `last` is the form that has just failed, with its error.
#[inline]
pub(super) fn next_form(work: &Work, last: Option<(Form, &BatchError)>) -> Form {
    match last {
        None => first_form(work),
        Some((_, error)) if error.may_have_applied() => Form::Fail,
        Some((form, error)) => form_after(form, error, work),
    }
}

#[inline]
fn first_form(work: &Work) -> Form {
    match (work.source, work.content) {
        (Source::LoneCommand, Content::Plans) => Form::Plain { waits_for_space: true },
        (Source::LoneCommand, Content::NeedsExecutor) => {
            Form::Call { has_lost: false, has_units: false }
        }
        (Source::LargeCommand, _)
        | (Source::LoneCommand | Source::LoneMulti, Content::SetIfAbsent) => Form::FullTransaction,
        (Source::LoneMulti, Content::Plans) if !work.is_small() => Form::FullTransaction,
        _ if work.needs_call() => first_call(work),
        _ => first_form_of_plans(work),
    }
}

fn first_form_of_plans(work: &Work) -> Form {
    let value_bytes_max = work.limit_before_call().into_iter().chain(work.space_for_values()).min();
    let may_share_commit = work.writes && (work.is_joined || work.is_small());
    if may_share_commit && work.has_home && (work.spans_shards || work.has_transaction) {
        return first_call(work);
    }
    let is_try = if work.writes {
        may_share_commit && work.spans_shards
    } else {
        let may_lock = work.has_transaction && work.operations <= LOCKED_READS_MAX;
        work.spans_shards && work.is_joined && !may_lock
    };
    if is_try || value_bytes_max.is_some() || work.source == Source::LoneMulti {
        Form::Transaction { is_try, value_bytes_max }
    } else {
        Form::Plain { waits_for_space: false }
    }
}

/// The commands have had no effect.
fn form_after(form: Form, error: &BatchError, work: &Work) -> Form {
    match form {
        Form::Plain { waits_for_space: false }
            if work.source == Source::WholeStep && !work.writes && error.lacks_space() =>
        {
            Form::Plain { waits_for_space: true }
        }
        // As a call, a write can share a commit with its rivals.
        Form::Transaction { is_try: true, .. } if error.has_met_busy_keys() => {
            if work.writes {
                Form::Call { has_lost: true, has_units: work.has_units() }
            } else {
                Form::Divide
            }
        }
        Form::Transaction { value_bytes_max: Some(_), .. } if error.is_too_large() => {
            if work.limit_before_call().is_some() { first_call(work) } else { Form::Divide }
        }
        // A `MULTI` cannot be divided. As one unit, it needs the least.
        Form::Call { has_units: true, .. }
            if work.needs_call() && !work.is_joined && matches!(error, BatchError::Refused(_)) =>
        {
            Form::Call { has_lost: false, has_units: false }
        }
        // A transaction has other limits.
        Form::Call { .. } if !work.needs_call() && error.is_refusal_of_call() => {
            match work.source {
                Source::Lane { .. } => Form::Divide,
                Source::WholeStep => Form::Plain { waits_for_space: true },
                Source::LoneMulti => Form::FullTransaction,
                Source::LoneCommand | Source::LargeCommand => Form::Fail,
            }
        }
        Form::Plain { .. }
        | Form::Transaction { .. }
        | Form::FullTransaction
        | Form::Call { .. } => Form::Fail,
        Form::Divide | Form::Fail => unreachable!("{form:?} sends nothing that could fail"),
    }
}

fn first_call(work: &Work) -> Form {
    Form::Call { has_lost: false, has_units: work.has_units() }
}

impl Work {
    #[inline]
    pub(super) fn new(source: Source, content: Content) -> Work {
        Work {
            source,
            content,
            writes: false,
            is_joined: false,
            has_transaction: false,
            is_one_unit: false,
            has_gets: false,
            has_many_edits: false,
            spans_shards: false,
            has_home: false,
            operations: 0,
            bytes: 0,
        }
    }

    fn has_units(&self) -> bool {
        self.writes && !self.is_one_unit
    }

    fn is_small(&self) -> bool {
        self.operations <= SMALL_OPERATIONS_MAX && self.bytes <= SMALL_BYTES_MAX
    }

    /// Whether no transaction has the results that the commands have alone.
    fn needs_call(&self) -> bool {
        self.content != Content::Plans || (self.is_joined && self.has_many_edits)
    }

    /// With larger values, only a call keeps all replies through a failover.
    fn limit_before_call(&self) -> Option<u32> {
        if !self.has_gets || self.source == Source::LoneMulti {
            return None;
        }
        (self.is_joined && self.writes).then_some(KEPT_BYTES_MAX as u32)
    }

    fn space_for_values(&self) -> Option<u32> {
        match self.source {
            Source::Lane { space } if self.has_gets => Some(space),
            _ => None,
        }
    }
}
