//! The rows of the stream commands.

use super::{StreamRead, delete, edit, group_admin, info, pending, read, restore};
use crate::blocking::{Awaited, Timeout, Wait};
use crate::events::EventRule;
use crate::table::describe::help;
use crate::table::{Keys, NONE, ONE, commands};
use crate::tree::Direction::{Backward, Forward};
use bytes::Bytes;

const SECOND: Keys = Keys::range(2, 2, 1);

commands! {
    "stream" {
        "xadd", -5, ONE, [WRITE, DENY_OOM, FAST],
            "key [NOMKSTREAM] [KEEPREF|DELREF|ACKED] [MAXLEN|MINID [=|~] threshold [LIMIT count]] \
             *|id field value...",
            "Appends an entry", Run(edit::xadd);
        "xtrim", -4, ONE, [WRITE, REMOVE],
            "key MAXLEN|MINID [=|~] threshold [LIMIT count] [KEEPREF|DELREF|ACKED]",
            "Removes the oldest entries", Run(edit::xtrim);
        "xdel", -3, ONE, [WRITE, FAST, REMOVE], "key id...",
            "Removes entries", Run(delete::xdel);
        "xdelex", -5, ONE, [WRITE, FAST, REMOVE],
            "key [KEEPREF|DELREF|ACKED] IDS count id...",
            "Removes entries with regard to the groups", Run(delete::xdelex),
            event: EventRule::Silent;
        "xsetid", -3, ONE, [WRITE, DENY_OOM, FAST], "key id [ENTRIESADDED count] [MAXDELETEDID id]",
            "Sets the last id", Run(edit::xsetid);
        "xlen", 2, ONE, [READ_ONLY, FAST], "key",
            "Counts the entries", Run(read::xlen);
        "xrange", -4, ONE, [READ_ONLY], "key start end [COUNT count]",
            "Returns entries, oldest first", Run(|cx, a| read::xrange(cx, a, Forward));
        "xrevrange", -4, ONE, [READ_ONLY], "key end start [COUNT count]",
            "Returns entries, newest first", Run(|cx, a| read::xrange(cx, a, Backward));
        "xread", -4, NONE.and_found(|words| read_keys("xread", words)),
            [READ_ONLY, BLOCKING],
            "[COUNT count] [BLOCK milliseconds] STREAMS key... id...",
            "Returns the entries after an id, or waits for one", Run(read::xread),
            wait: Wait::on_any_key(Awaited::Stream, Timeout::BlockOption);
        "xreadgroup", -7, NONE.and_found(|words| read_keys("xreadgroup", words)),
            [WRITE, BLOCKING, MOVE],
            "GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key... id...",
            "Delivers new or pending entries to a consumer", Run(read::xread),
            wait: Wait::on_any_key(Awaited::StreamGroup, Timeout::BlockOption),
            event: EventRule::Silent;
        "xack", -4, ONE, [WRITE, FAST, REMOVE], "key group id...",
            "Acknowledges pending entries", Run(pending::xack),
            event: EventRule::Silent;
        "xackdel", -6, ONE, [WRITE, FAST, REMOVE],
            "key group [KEEPREF|DELREF|ACKED] IDS count id...",
            "Acknowledges pending entries, and removes them", Run(delete::xackdel),
            event: EventRule::Silent;
        "xpending", -3, ONE, [READ_ONLY],
            "key group [[IDLE milliseconds] start end count [consumer]]",
            "Counts or lists pending entries", Run(pending::xpending);
        "xclaim", -6, ONE, [WRITE, FAST, REMOVE],
            "key group consumer min-idle id... [IDLE|TIME milliseconds] [RETRYCOUNT count] [FORCE] \
             [JUSTID] [LASTID id]",
            "Moves pending entries to a consumer", Run(pending::xclaim),
            event: EventRule::Silent;
        "xautoclaim", -6, ONE, [WRITE, FAST, REMOVE],
            "key group consumer min-idle start [COUNT count] [JUSTID]",
            "Finds idle entries and moves them to a consumer", Run(pending::xautoclaim),
            event: EventRule::Silent;
        "xrestore", -2, ONE, [WRITE, DENY_OOM], "key [item...]",
            "Adds exported items to a stream; not in Redis", Run(restore::xrestore),
            event: EventRule::Generic("restore");
        "xgroup", -2, NONE, [CONTAINER], "",
            "Commands for consumer groups", Parse(help);
        "xgroup|create", -5, SECOND, [WRITE, DENY_OOM],
            "key group id|$ [MKSTREAM] [ENTRIESREAD count]",
            "Creates a group", Run(group_admin::create),
            event: EventRule::Edits("xgroup-create");
        "xgroup|setid", -5, SECOND, [WRITE], "key group id|$ [ENTRIESREAD count]",
            "Sets the last delivered id of a group", Run(group_admin::set_id),
            event: EventRule::Edits("xgroup-setid");
        "xgroup|destroy", 4, SECOND, [WRITE, REMOVE], "key group",
            "Removes a group", Run(group_admin::destroy),
            event: EventRule::Edits("xgroup-destroy");
        "xgroup|createconsumer", 5, SECOND, [WRITE, DENY_OOM], "key group consumer",
            "Creates a consumer", Run(group_admin::create_consumer),
            event: EventRule::Silent;
        "xgroup|delconsumer", 5, SECOND, [WRITE, REMOVE], "key group consumer",
            "Removes a consumer and its pending entries", Run(group_admin::delete_consumer),
            event: EventRule::Edits("xgroup-delconsumer");
        "xgroup|help", 2, NONE, [HELP], "",
            "Lists the subcommands", Parse(help);
        "xinfo", -2, NONE, [CONTAINER], "",
            "Commands that describe a stream", Parse(help);
        "xinfo|stream", -3, SECOND, [READ_ONLY], "key [FULL [COUNT count]]",
            "Describes a stream", Run(info::stream);
        "xinfo|groups", 3, SECOND, [READ_ONLY], "key",
            "Lists the groups", Run(info::groups);
        "xinfo|consumers", 4, SECOND, [READ_ONLY], "key group",
            "Lists the consumers of a group", Run(info::consumers);
        "xinfo|help", 2, NONE, [HELP], "",
            "Lists the subcommands", Parse(help);
    }
}

fn read_keys(name: &str, words: &[Bytes]) -> Vec<usize> {
    let keys = StreamRead::parse(name, &words[1..]).map_or(0..0, |read| read.keys);
    keys.map(|position| position + 1).collect()
}
