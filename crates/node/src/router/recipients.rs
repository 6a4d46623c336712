//! Decides whether the client of a pop or a script has left. The items that such a call takes would
//! reach no worker.

use crate::protocol::call::Recipient;
use crate::protocol::request::Request;
use crate::turn::Context;
use flotilla_types::planted_bug;
use std::time::Duration;

/// For this long after a pause of the process, new commands may have waited in their sockets.
const BACKLOG_TIME: Duration = Duration::from_secs(2);

/// Whether the request must not be sent, or not again.
pub(super) fn is_abandoned(request: &Request, cx: &Context) -> bool {
    departed_recipient(request, cx).is_some()
}

/// Whether it must also be stopped if it waits at its leader.
pub(super) fn is_cancelled(request: &Request, cx: &Context) -> bool {
    departed_recipient(request, cx).is_some_and(|recipient| recipient.may_cancel)
}

fn departed_recipient<'a>(request: &'a Request, cx: &Context) -> Option<&'a Recipient> {
    planted_bug!(cx, AbandonedPopSent, return None);
    let recipient = request.call()?.recipient.as_ref()?;
    let now = cx.now.instant;
    let has_just_woken = cx.woke_at().is_some_and(|at| now < at + BACKLOG_TIME);
    let has_waited = now >= recipient.trusted_until || has_just_woken;
    (has_waited && recipient.has_closed()).then_some(recipient)
}
