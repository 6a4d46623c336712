//! `MULTI` and its companions.

use crate::ConnectionCall;
use crate::Parsed::{Connection, Exec, Watch};
use crate::table::{ALL, NONE, commands};
use flotilla_types::Operation::Head;

commands! {
    "transactions" {
        "multi", 1, NONE, "fast", "",
            "Begins to queue commands", Parse(|_| Ok(Connection(ConnectionCall::Multi)));
        "exec", 1, NONE, "", "",
            "Runs the queued commands atomically", Parse(|_| Ok(Exec));
        "discard", 1, NONE, "fast", "",
            "Drops the queued commands", Parse(|_| Ok(Connection(ConnectionCall::Discard)));
        "watch", -2, ALL, "fast", "key...",
            "Makes EXEC fail if one of the keys changes",
            Parse(|a| a.operations(1, |key, _| Ok(Head(key))).map(Watch));
        "unwatch", 1, NONE, "fast", "",
            "Forgets the watched keys", Parse(|_| Ok(Connection(ConnectionCall::Unwatch)));
    }
}
