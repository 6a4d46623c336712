//! `MULTI` and its companions.

use crate::ConnectionCommand;
use crate::Parsed::{Connection, Exec, Watch};
use crate::table::{ALL, NONE, commands};
use flotilla_types::Operation::Head;

commands! {
    "transactions" {
        "multi", 1, NONE, [FAST, SKIPS_QUEUE], "",
            "Begins to queue commands", Parse(|_| Ok(Connection(ConnectionCommand::Multi)));
        "exec", 1, NONE, [SKIPS_QUEUE, EXEC], "",
            "Runs the queued commands atomically", Parse(|_| Ok(Exec));
        "discard", 1, NONE, [FAST, SKIPS_QUEUE], "",
            "Drops the queued commands", Parse(|_| Ok(Connection(ConnectionCommand::Discard)));
        "watch", -2, ALL, [FAST, SKIPS_QUEUE, WATCH], "key...",
            "Makes EXEC fail if one of the keys changes",
            Parse(|a| a.operations(1, |key, _| Ok(Head(key))).map(Watch));
        "unwatch", 1, NONE, [FAST], "",
            "Forgets the watched keys", Parse(|_| Ok(Connection(ConnectionCommand::Unwatch)));
    }
}
