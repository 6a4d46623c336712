//! Decides whether the client of a pop or a script has left. The items that such a call takes would
//! reach no worker.

use crate::turn::Context;
use flotilla_protocol::call::Recipient;
use flotilla_types::planted_bug;
use std::time::Duration;

/// For this long after a pause of the process, new commands may have waited in their sockets.
const BACKLOG_TIME: Duration = Duration::from_secs(2);

/// Whether the request must not be sent, or not again.
pub(super) fn is_abandoned(recipient: Option<&Recipient>, cx: &Context) -> bool {
    planted_bug!(cx, AbandonedPopSent, return false);
    let Some(recipient) = recipient else { return false };
    let now = cx.now.instant;
    let has_just_woken = cx.woke_at().is_some_and(|at| now < at + BACKLOG_TIME);
    let has_waited = now >= recipient.trusted_until || has_just_woken;
    has_waited && recipient.departure.get().is_some()
}

/// Whether it must also be stopped if it waits at its leader. A script may simply be slow.
pub(super) fn is_cancelled(recipient: Option<&Recipient>, cx: &Context) -> bool {
    is_abandoned(recipient.filter(|one| !one.awaits_script || one.has_given_up()), cx)
}
