//! The table of forms, and the rules that hold for all of its rows.

use super::form::Content::{self, NeedsExecutor, Plans, SetIfAbsent};
use super::form::Form::{self, Divide, Fail, FullTransaction};
use super::form::Source::{self, LargeCommand, LoneCommand, LoneMulti, WholeStep};
use super::form::{Work, next_form};
use crate::error::BatchError;
use flotilla_api::redis::Value;
use flotilla_protocol::request::{Cause, Failure, FailureReason};
use flotilla_protocol::session::KEPT_BYTES_MAX;
use flotilla_types::{Outcome, Space};

const SPACE: u32 = 1 << 20;
const KEPT: u32 = KEPT_BYTES_MAX as u32;
const LANE: Source = Source::Lane { space: SPACE };

const PLAIN: Form = Form::Plain { waits_for_space: false };
const WAITING: Form = Form::Plain { waits_for_space: true };
const TRANSACTION: Form = Form::Transaction { is_try: false, value_bytes_max: None };
const TRY: Form = Form::Transaction { is_try: true, value_bytes_max: None };
const CALL: Form = Form::Call { has_lost: false, has_units: false };
const UNITS: Form = Form::Call { has_lost: false, has_units: true };
const LOST: Form = Form::Call { has_lost: true, has_units: true };

fn up_to(bytes: u32) -> Form {
    Form::Transaction { is_try: false, value_bytes_max: Some(bytes) }
}

fn write(source: Source, content: Content) -> Work {
    Work { writes: true, operations: 2, ..Work::new(source, content) }
}

fn read(source: Source) -> Work {
    Work { writes: false, has_gets: true, ..write(source, Plans) }
}

fn joined(content: Content) -> Work {
    Work { is_joined: true, ..write(LANE, content) }
}

fn spread(work: Work) -> Work {
    Work { spans_shards: true, ..work }
}

fn busy() -> BatchError {
    Failure::busy(Cause::KeysInUse).into()
}

fn too_large() -> BatchError {
    Failure::not_applied(FailureReason::TooLarge, "").into()
}

fn no_space() -> BatchError {
    Failure::too_many_unread().into()
}

fn refused() -> BatchError {
    BatchError::Refused(Value::error("too large"))
}

fn full_executor() -> BatchError {
    Failure::executor_is_full().into()
}

fn slowed_cache() -> BatchError {
    Failure::cache_is_slowed(Space::DEFAULT, None).into()
}

/// One row: the first form of the work, and the form after each error.
#[track_caller]
fn row(work: Work, errors: &[BatchError], expected: &[Form]) {
    let mut forms = vec![next_form(&work, None)];
    for error in errors {
        forms.push(next_form(&work, Some((forms[forms.len() - 1], error))));
    }
    assert_eq!(forms, expected, "{work:?}");
}

#[test]
fn single_command_has_one_form() {
    for (source, content, form) in [
        (LoneCommand, Plans, WAITING),
        (LoneCommand, SetIfAbsent, FullTransaction),
        (LoneCommand, NeedsExecutor, CALL),
        (LargeCommand, Plans, FullTransaction),
        (LargeCommand, SetIfAbsent, FullTransaction),
    ] {
        for error in errors() {
            row(Work::new(source, content), &[error], &[form, Fail]);
        }
    }
}

#[test]
fn strings_of_one_shard_need_no_terms() {
    row(write(WholeStep, Plans), &[no_space()], &[PLAIN, Fail]);
    row(joined(Plans), &[too_large()], &[PLAIN, Fail]);
    row(Work { has_home: true, ..joined(Plans) }, &[], &[PLAIN]);
    // A plain request has no checks, so a `MULTI` that may have watches is always a transaction.
    row(write(LoneMulti, Plans), &[busy()], &[TRANSACTION, Fail]);
}

#[test]
fn write_to_busy_keys_becomes_a_call() {
    // After a refusal of the call, each source has its own last resort.
    for (work, last) in [
        (joined(Plans), Divide),
        (write(LANE, Plans), Divide),
        (write(WholeStep, Plans), WAITING),
        (write(LoneMulti, Plans), FullTransaction),
    ] {
        let work = spread(work);
        row(work, &[busy(), refused()], &[TRY, LOST, last]);
        row(work, &[busy(), full_executor()], &[TRY, LOST, last]);
        row(work, &[busy(), slowed_cache()], &[TRY, LOST, Fail]);
        row(work, &[busy(), BatchError::WatchFailed], &[TRY, LOST, Fail]);
        row(work, &[too_large()], &[TRY, Fail]);
        row(Work { has_home: true, ..work }, &[refused()], &[UNITS, last]);
    }
}

#[test]
fn multi_in_one_shard_goes_to_the_home_of_its_keys() {
    for (work, last) in [
        (joined(Plans), Divide),
        (write(WholeStep, Plans), WAITING),
        (write(LoneMulti, Plans), FullTransaction),
    ] {
        row(Work { has_transaction: true, has_home: true, ..work }, &[refused()], &[UNITS, last]);
    }
}

#[test]
fn large_write_waits_for_busy_keys_unless_it_is_joined() {
    let many = |work| Work { operations: 65, has_home: true, ..spread(work) };
    let long = |work| Work { bytes: (64 << 10) + 1, has_home: true, ..spread(work) };
    for enlarge in [many, long] {
        row(enlarge(write(WholeStep, Plans)), &[busy()], &[PLAIN, Fail]);
        // Only this one can exceed the size limit of a command.
        row(enlarge(write(LoneMulti, Plans)), &[busy()], &[FullTransaction, Fail]);
        row(enlarge(joined(Plans)), &[], &[UNITS]);
    }
    row(Work { operations: 64, bytes: 64 << 10, ..spread(write(WholeStep, Plans)) }, &[], &[TRY]);
}

#[test]
fn joined_reads_take_no_locks() {
    let reads = |operations| Work { is_joined: true, operations, ..spread(read(LANE)) };
    let try_of_reads = Form::Transaction { is_try: true, value_bytes_max: Some(SPACE) };
    let with_multi = |operations| Work { has_transaction: true, ..reads(operations) };
    row(reads(2), &[busy()], &[try_of_reads, Divide]);
    row(with_multi(257), &[busy()], &[try_of_reads, Divide]);
    row(with_multi(256), &[busy()], &[up_to(SPACE), Fail]);
    row(Work { is_joined: false, ..reads(257) }, &[], &[up_to(SPACE)]);
    row(Work { has_gets: false, ..reads(257) }, &[], &[TRY]);
}

#[test]
fn only_a_whole_step_waits_for_space() {
    row(read(WholeStep), &[no_space(), no_space()], &[PLAIN, WAITING, Fail]);
    row(read(LANE), &[too_large()], &[up_to(SPACE), Divide]);
    row(read(LANE), &[no_space()], &[up_to(SPACE), Fail]);
    // Its checks would be lost in a plain request.
    row(read(LoneMulti), &[no_space()], &[TRANSACTION, Fail]);
}

#[test]
fn large_values_need_a_call() {
    let with_gets = Work { has_gets: true, ..joined(Plans) };
    row(with_gets, &[too_large(), refused()], &[up_to(KEPT), UNITS, Divide]);
    row(Work { source: Source::Lane { space: 100 }, ..with_gets }, &[], &[up_to(100)]);
}

#[test]
fn required_call_never_becomes_a_transaction() {
    row(joined(NeedsExecutor), &[refused()], &[UNITS, Fail]);
    row(Work { writes: false, ..joined(NeedsExecutor) }, &[], &[CALL]);
    row(Work { has_many_edits: true, ..joined(Plans) }, &[refused()], &[UNITS, Fail]);
    row(Work { has_many_edits: true, ..write(WholeStep, Plans) }, &[], &[PLAIN]);
    for source in [WholeStep, LANE, LoneMulti] {
        let work = Work { is_one_unit: true, ..write(source, NeedsExecutor) };
        row(work, &[refused()], &[CALL, Fail]);
    }
    // Writes of strings whose events only a call records.
    row(write(WholeStep, NeedsExecutor), &[refused(), refused()], &[UNITS, CALL, Fail]);
    row(write(WholeStep, NeedsExecutor), &[full_executor()], &[UNITS, Fail]);
}

#[test]
fn set_if_absent_is_a_call_only_in_a_pipeline() {
    row(joined(SetIfAbsent), &[], &[UNITS]);
    row(write(WholeStep, SetIfAbsent), &[refused()], &[UNITS, CALL]);
    // It may be too large for a call.
    row(spread(write(LoneMulti, SetIfAbsent)), &[busy()], &[FullTransaction, Fail]);
}

fn errors() -> Vec<BatchError> {
    let mut errors = vec![busy(), too_large(), no_space(), full_executor(), slowed_cache()];
    for error in errors.clone() {
        let BatchError::Failed(failure) = error else { unreachable!("these are failures") };
        errors.push(failure.with_outcome(Outcome::Unknown).into());
    }
    errors.extend([refused(), BatchError::WatchFailed, BatchError::Postponed]);
    errors
}

/// Follows all sequences of errors from `form` on.
fn check_rules(work: &Work, form: Form, errors: &[BatchError], sent: usize) {
    match form {
        Fail => return assert!(sent > 0, "no error to return: {work:?}"),
        Divide => return assert_eq!(work.source, LANE, "it cannot be divided: {work:?}"),
        Form::Plain { .. } => {
            assert_eq!(work.content, Plans, "{work:?}");
            assert_ne!(work.source, LoneMulti, "its watches are lost: {work:?}");
        }
        Form::Transaction { .. } => assert_eq!(work.content, Plans, "{work:?}"),
        FullTransaction => assert_ne!(work.content, NeedsExecutor, "{work:?}"),
        Form::Call { has_units, .. } => assert!(!has_units || work.writes, "{work:?}"),
    }
    assert!(sent < 3, "a fourth form: {work:?}");
    for error in errors {
        let next = next_form(work, Some((form, error)));
        let is_final = match error {
            BatchError::Failed(failure) => failure.outcome == Outcome::Unknown,
            error => matches!(error, BatchError::WatchFailed),
        };
        assert!(next == Fail || !is_final, "{next:?} follows {form:?}: {work:?}");
        check_rules(work, next, errors, sent + 1);
    }
}

#[test]
fn all_work_ends_after_three_forms_and_repeats_no_effect() {
    let errors = errors();
    for source in [WholeStep, LANE, LoneMulti] {
        for content in [Plans, SetIfAbsent, NeedsExecutor] {
            for bits in 0..1 << 9 {
                let has = |bit: u32| bits & (1 << bit) != 0;
                let work = Work {
                    writes: has(0),
                    is_joined: has(1) && source == LANE,
                    has_transaction: has(2),
                    is_one_unit: has(3),
                    has_gets: has(4),
                    has_many_edits: has(5),
                    spans_shards: has(6),
                    has_home: has(7),
                    operations: if has(8) { 300 } else { 2 },
                    ..Work::new(source, content)
                };
                check_rules(&work, next_form(&work, None), &errors, 0);
            }
        }
    }
}
